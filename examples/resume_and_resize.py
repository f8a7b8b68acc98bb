"""Saves a run with eight workers, restores it, and continues it with three.

    python examples/resume_and_resize.py [--before 8] [--after 3] [--steps 100]

This is what you do when a machine is lost, or when you get a larger one.

It prints:

    step 100, 8 workers: test accuracy 0.956
    shared state is kept; every worker continues from the workers' mean parameters and mean optimizer state
    step 200, 3 workers: test accuracy 0.975
"""

import tempfile

import jax
import optax
import tyro

import jaxdist as jd


def trainer_of(workers: int):
    """The task for a number of workers, and its trainer."""
    task = jd.tasks.digits(workers)
    algorithm = jd.gossip(optax.sgd(0.1, momentum=0.9), jd.topology.ring(workers))
    return task, jd.execute(algorithm, task.loss_fn, workers=workers)


def train(task, trainer, state, *, steps: int):
    """Continues from the state's step, and prints the accuracy."""
    for step in range(int(state.step), int(state.step) + steps):
        state, _ = trainer.step(state, task.stream.batch(step))
    test = jd.data.digits.load()
    answers = task.predict(trainer.readout(state), test.test_images).argmax(-1)
    accuracy = (answers == test.test_labels).mean()
    print(f"step {int(state.step)}, {trainer.workers} workers: test accuracy {accuracy:.3f}")
    return state


def main(*, before: int = 8, after: int = 3, steps: int = 100) -> None:
    """Trains, saves, restores, changes the number of workers, and continues."""
    task, trainer = trainer_of(before)
    params = task.init(jax.random.key(0))
    with tempfile.TemporaryDirectory() as folder:
        state = train(task, trainer, trainer.init(params), steps=steps)
        jd.checkpoint.save(folder, int(state.step), state)

        # Another program can begin here, with the same trainer. A new state gives the expected shapes.
        start = trainer.init(params)
        saved = jd.checkpoint.restore(folder, start)
        state = saved.state if saved else start

    task, resized = trainer_of(after)
    state, summary = jd.resize(state, trainer, resized)
    print(summary)
    train(task, resized, state, steps=steps)


if __name__ == "__main__":
    tyro.cli(main)
