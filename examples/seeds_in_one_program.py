"""Trains with several seeds at once, in one program, and prints the mean and the spread of the accuracy.

    python examples/seeds_in_one_program.py [--seeds 5] [--workers 8] [--steps 100]

A trainer is made of pure functions, so `jax.vmap` maps a whole run over seeds. Here the seed decides the
initial parameters.

It prints:

    test accuracies 0.956 0.956 0.964 0.961 0.961
    mean 0.959, standard deviation 0.004
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import tyro

import jaxdist as jd


def main(*, seeds: int = 5, workers: int = 8, steps: int = 100) -> None:
    """Trains all seeds together and prints their accuracies."""
    task = jd.tasks.digits(workers)
    algorithm = jd.gossip(optax.sgd(0.1, momentum=0.9), jd.topology.ring(workers))
    trainer = jd.execute(algorithm, task.loss_fn, workers=workers)

    step_batches = [task.stream.batch(step) for step in range(steps)]
    batches = jax.tree.map(lambda *leaves: np.stack(leaves), *step_batches)  # [steps, workers, ...]
    digits = jd.data.digits.load()

    def train_and_evaluate(seed, batches):
        state = trainer.init(task.init(jax.random.key(seed)))
        state, _ = trainer.steps(state, batches)
        predictions = task.predict(trainer.readout(state), digits.test_images).argmax(-1)
        return (predictions == digits.test_labels).mean()

    # Mapped over seeds; all of them see the same batches.
    train_all = jax.jit(jax.vmap(train_and_evaluate, in_axes=(0, None)))
    accuracies = train_all(jnp.arange(seeds), batches)
    jd.processes.print_once("test accuracies", *(f"{x:.3f}" for x in accuracies))
    jd.processes.print_once(
        f"mean {accuracies.mean():.3f}, standard deviation {accuracies.std(ddof=1):.3f}"
    )


if __name__ == "__main__":
    jd.processes.initialize()  # connects the hosts of a TPU slice; does nothing on a laptop
    tyro.cli(main)
