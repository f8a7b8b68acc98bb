"""What takes a seed refuses a wrong one when it is called, not at the first step."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd

SGD = optax.sgd(0.1)
SHARDS = jd.data.split.iid(8, 2, seed=0)
CALLS = {
    "Experiment": lambda seed: jd.Experiment(
        algorithm=jd.all_reduce(SGD), task=jd.tasks.digits(2), steps=1, workers=2, seed=seed
    ),
    "as_optax": lambda seed: jd.as_optax(jd.all_reduce(SGD), seed=seed),
    "cohort": lambda seed: jd.cohort(8, 2, seed),
    "execute": lambda seed: jd.execute(
        jd.all_reduce(SGD), lambda x, batch, key: (jnp.sum(x), {}), workers=2, seed=seed
    ),
    "federated": lambda seed: jd.federated(SGD, local_steps=2, seed=seed),
    "clock.lognormal": lambda seed: jd.clock.lognormal(2, sigma=1.0, seed=seed),
    "clock.exponential_tail": lambda seed: jd.clock.exponential_tail(
        2, tail_seconds=1.0, seed=seed
    ),
    "data.Stream": lambda seed: jd.data.Stream(np.arange(8), SHARDS, batch_size=2, seed=seed),
    "data.clicks.synthetic": lambda seed: jd.data.clicks.synthetic(20, 5, rows=(3, 2), seed=seed),
    "data.ratings.synthetic": lambda seed: jd.data.ratings.synthetic(
        5, 20, rated=4, held_out=2, seed=seed
    ),
    "data.digits.load": lambda seed: jd.data.digits.load(seed=seed),
    "data.split.by_label": lambda seed: jd.data.split.by_label([0, 1, 0, 1], 2, seed=seed),
    "data.split.dirichlet": lambda seed: jd.data.split.dirichlet(
        [0, 1, 0, 1], 2, concentration=1.0, seed=seed
    ),
    "data.split.iid": lambda seed: jd.data.split.iid(8, 2, seed=seed),
    "faults.link_loss": lambda seed: jd.faults.link_loss(0.1, seed=seed),
    "faults.worker_loss": lambda seed: jd.faults.worker_loss(0.1, seed=seed),
    "tasks.digits": lambda seed: jd.tasks.digits(2, seed=seed),
    "topology.erdos_renyi": lambda seed: jd.topology.erdos_renyi(8, 0.5, seed=seed),
    "topology.matcha": lambda seed: jd.topology.matcha(jd.topology.ring(8), 0.5, seed),
    "topology.random_matching": lambda seed: jd.topology.random_matching(8, 8, seed=seed),
    "topology.random_regular": lambda seed: jd.topology.random_regular(8, 3, seed=seed),
}


@pytest.mark.parametrize("seed", [-1, 0.5, True])
@pytest.mark.parametrize("name", CALLS)
def test_a_wrong_seed_is_rejected_at_once(name, seed):
    CALLS[name](int(seed is True))  # True equals 1, which a cache may have seen
    with pytest.raises(jd.Refused, match="seed"):
        CALLS[name](seed)
