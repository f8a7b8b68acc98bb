"""How long a synchronous and an asynchronous checkpoint block the training loop.

    python benchmarks/checkpoint_cost.py [--megabytes 64] [--rounds 5] [--folder SHARED]

Started in several processes (`JAX_COORDINATOR_ADDRESS` and so on) it is one job, a worker in each, that saves
to one folder.

A momentum step of a large vector on one CPU device, a save after every few steps. Rounds alternate: no save,
in place, behind. `stands` is how long the loop stands in one call of save; `round` is how long the
round took, the steps and the last wait included, as a ratio to the round with no save beside it. Medians.
docs/benchmarks.md has the results.
"""

import argparse
import statistics
import tempfile
import time
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd
from jaxdist.checkpoint.async_save import saving
from jaxdist.processes import coordinator

KINDS = ("none", "in place", "behind")


def measured(
    trainer: jd.Trainer, state: Any, batch: Any, kind: str, options: Any, *, of: int = 0
) -> Any:
    """The state, the seconds in each save, and the seconds of the round."""
    stands, began = [], time.monotonic()
    with (
        tempfile.TemporaryDirectory(dir=options.folder) as temporary,
        saving(
            f"{options.folder}/{kind}{of}" if options.folder else temporary,
            keep=2,
            asynchronously=kind == "behind",
        ) as saver,
    ):
        for step in range(1, options.saves * options.steps + 1):
            state, _ = trainer.step(state, batch)
            if step % options.steps == 0:
                jax.block_until_ready(state)
                before = time.monotonic()
                if kind != "none":
                    saver.save(step, state)
                stands.append(time.monotonic() - before)
        saver.wait()
        jax.block_until_ready(state)
        seconds = time.monotonic() - began
    return state, stands, seconds


def main() -> None:
    """Measures and prints a table."""
    parser = argparse.ArgumentParser(description="What a checkpoint costs the loop.")
    parser.add_argument("--megabytes", type=int, default=64, help="of the state")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--saves", type=int, default=3, help="in a round")
    parser.add_argument("--steps", type=int, default=20, help="between two saves")
    parser.add_argument("--folder", help="an empty one that all processes see")
    options = parser.parse_args()
    coordinator.join()

    def loss(params: Any, batch: Any, key: jax.Array) -> Any:
        return jnp.mean(jnp.square(jnp.tanh(params) - batch)), {}

    trainer = jd.execute(
        jd.all_reduce(optax.sgd(0.1, momentum=0.9)), loss, workers=jax.process_count()
    )
    state = trainer.init(jnp.ones(options.megabytes * 2**20 // 8))
    batch = np.ones((jax.process_count(), 1), np.float32)
    state, *_ = measured(trainer, state, batch, "in place", options, of=-1)
    stands: dict[str, list[float]] = {kind: [] for kind in KINDS}
    rounds: dict[str, list[float]] = {kind: [] for kind in KINDS}
    for number in range(options.rounds):
        for kind in KINDS:
            state, stood, seconds = measured(trainer, state, batch, kind, options, of=number)
            stands[kind] += stood
            rounds[kind].append(seconds)
    if jax.process_index():
        return
    print("kind         stands (s)   round")
    for kind in KINDS:
        ratio = statistics.median(a / b for a, b in zip(rounds[kind], rounds["none"], strict=True))
        print(f"{kind:12} {statistics.median(stands[kind]):10.3f} {ratio:7.2f}")


if __name__ == "__main__":
    main()
