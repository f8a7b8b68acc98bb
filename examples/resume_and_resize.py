"""Saves a run with 16 workers, restores it, and continues it with eight.

    python examples/resume_and_resize.py [--before 16] [--after 8] [--steps 100] [--folder gs://BUCKET/demo]

This is what you do when a machine is lost, or when you get a larger one. Several hosts share no temporary
folder, so there the state goes through a checkpoint only if you name a `--folder` that all of them reach.

It prints:

    step 100, 16 workers: test accuracy 0.950
    shared state is kept; every worker continues from the workers' mean parameters and mean optimizer state
    step 200, 8 workers: test accuracy 0.975
"""

import sys
import tempfile

import jax
import optax
import tyro

import jaxdist as jd


def make_task_and_trainer(workers: int):
    """The task for a number of workers, and its trainer."""
    task = jd.tasks.digits(workers)
    algorithm = jd.gossip(optax.sgd(0.1, momentum=0.9), jd.topology.ring(workers))
    return task, jd.execute(algorithm, task.loss_fn, workers=workers)


def train(task, trainer, state, *, steps: int):
    """Continues from the state's step, and prints the accuracy."""
    first_step = int(state.step)
    for step in range(first_step, first_step + steps):
        state, _ = trainer.step(state, task.stream.batch(step))

    digits = jd.data.digits.load()
    predictions = task.predict(trainer.readout(state), digits.test_images).argmax(-1)
    accuracy = (predictions == digits.test_labels).mean()
    jd.processes.print_once(
        f"step {int(state.step)}, {trainer.workers} workers: test accuracy {accuracy:.3f}"
    )
    return state


def save_and_restore(trainer, state, params, folder: str):
    """Saves a state in a folder that does not have this step yet, and reads it back."""
    step = int(state.step)
    jd.checkpoint.save(folder, step, state)
    # Another program can begin here, with the same trainer.
    restored = jd.checkpoint.restore(folder, trainer.abstract_state(params), step=step)
    assert restored is not None  # None would mean that the folder has no checkpoint.
    return restored.state


def main(*, before: int = 16, after: int = 8, steps: int = 100, folder: str | None = None) -> None:
    """Trains, saves, restores, changes the number of workers, and continues."""
    task, trainer = make_task_and_trainer(before)
    params = task.init(jax.random.key(0))
    state = train(task, trainer, trainer.init(params), steps=steps)

    if folder is not None:
        state = save_and_restore(trainer, state, params, folder)
    elif jax.process_count() == 1:
        with tempfile.TemporaryDirectory() as temporary:
            state = save_and_restore(trainer, state, params, temporary)
    else:
        jd.processes.print_once("Without --folder, no checkpoint is saved.", file=sys.stderr)

    task, new_trainer = make_task_and_trainer(after)
    state, summary = jd.resize(state, trainer, new_trainer)
    jd.processes.print_once(summary)
    train(task, new_trainer, state, steps=steps)


if __name__ == "__main__":
    jd.processes.initialize()  # connects the hosts of a TPU slice; does nothing on a laptop
    tyro.cli(main)
