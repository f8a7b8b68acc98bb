"""Eight workers learn handwritten digits: the shortest useful program.

    python examples/quickstart.py [--workers 8] [--steps 200]

Each worker has an eighth of the images, and averages its model with one other worker per step.

It prints:

    loss 0.035, test accuracy 0.975
"""

import jax
import optax
import tyro

import jaxdist as jd


def main(*, workers: int = 8, steps: int = 200) -> None:
    """Trains the workers and prints the accuracy."""
    task = jd.tasks.digits(workers)  # data, model and loss
    optimizer = optax.sgd(0.1, momentum=0.9)
    topology = jd.topology.one_peer_exponential(workers)
    algorithm = jd.gossip(optimizer, topology)  # or jd.all_reduce(optimizer)

    trainer = jd.execute(algorithm, task.loss_fn, workers=workers)
    state = trainer.init(task.init(jax.random.key(0)))
    metrics = {}
    for step in range(steps):
        state, metrics = trainer.step(state, task.stream.batch(step))

    digits = jd.data.digits.load()
    predictions = task.predict(trainer.readout(state), digits.test_images).argmax(-1)
    accuracy = (predictions == digits.test_labels).mean()
    jd.processes.print_once(f"loss {metrics['loss']:.3f}, test accuracy {accuracy:.3f}")


if __name__ == "__main__":
    jd.processes.initialize()  # connects the hosts of a TPU slice; does nothing on a laptop
    tyro.cli(main)
