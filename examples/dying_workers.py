"""Gossip continues while workers drop out, some for one step and some forever.

    python examples/dying_workers.py [--workers 8] [--steps 200]

Each worker averages its model with two neighbors. There is no server, so no failure stops the others. The
failures are simulated inside the program.

It prints:

    no failures  test accuracy 0.975
    failures     test accuracy 0.972
"""

import jax
import optax
import tyro

import jaxdist as jd


def main(*, workers: int = 8, steps: int = 200) -> None:
    """Trains without and with failures, and prints both accuracies."""
    task = jd.tasks.digits(workers)
    digits = jd.data.digits.load()
    gossip = jd.gossip(optax.sgd(0.1, momentum=0.9), jd.topology.ring(workers))

    # Every worker misses a fifth of the steps, and three never come back.
    failing = jd.faulty(gossip, jd.faults.worker_loss(0.2, seed=0))
    failing = jd.faulty(failing, jd.faults.workers_lost([1, 2, 3], start=steps // 2))

    for name, algorithm in {"no failures": gossip, "failures": failing}.items():
        trainer = jd.execute(algorithm, task.loss_fn, workers=workers)
        state = trainer.init(task.init(jax.random.key(0)))
        for step in range(steps):
            state, _ = trainer.step(state, task.stream.batch(step))

        predictions = task.predict(trainer.readout(state), digits.test_images).argmax(-1)
        accuracy = (predictions == digits.test_labels).mean()
        jd.processes.print_once(f"{name:11}  test accuracy {accuracy:.3f}")


if __name__ == "__main__":
    jd.processes.initialize()  # connects the hosts of a TPU slice; does nothing on a laptop
    tyro.cli(main)
