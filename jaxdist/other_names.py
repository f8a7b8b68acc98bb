"""Tells a user who tries a name from a paper or another library, such as `jd.fedavg`, what to write."""

from collections.abc import Callable
from typing import Any

# The keys are in lower case, without underscores.
CALLS = {
    "ddp": "all_reduce(optimizer)",
    "dsgd": "gossip(optimizer, jd.topology.ring(8))",
    "easgd": "elastic_averaging(optimizer, period=8, attraction=0.1)",
    "fedavg": "federated(optimizer, local_steps=20)",
    "fedopt": "federated(optimizer, jd.fedadam(0.01), local_steps=20)",
    "fedsgd": "all_reduce(optimizer)",
    "powersgd": "all_reduce(optimizer, reducer=jd.compress.power_sgd(2))",
    "sgp": "push_sum(optimizer, jd.topology.exponential(8))",
    "slowmo": "slow_momentum(optimizer, period=12, learning_rate=0.1)",
    "zero": "sharded_all_reduce(optimizer)",
}


def with_hints(get_attribute: Callable[[str], Any]) -> Callable[[str], Any]:
    """Wraps the `__getattr__` of the package."""

    def get(name: str) -> Any:
        if call := CALLS.get(name.lower().replace("_", "")):
            raise AttributeError(f"there is no jd.{name}; with an optax optimizer write jd.{call}")
        return get_attribute(name)

    return get
