"""Simulates one worker that is ten times slower, under all-reduce and under a parameter server.

    python examples/parameter_server.py [--seconds 300]

The times are simulated: a gradient takes 1 second, and 10 seconds on the slow worker. `all_reduce` waits for
all gradients. With `downpour` each worker sends its gradient to the server as soon as it is ready, in
simulated time. The real devices run both algorithms in lockstep.

It prints:

    all_reduce   30 steps in 300 s  test accuracy 0.903
    downpour    300 steps in 300 s  test accuracy 0.967
"""

import jax
import optax
import tyro

import jaxdist as jd


def main(*, seconds: int = 300) -> None:
    """Trains both algorithms for the same simulated time and prints their accuracies."""
    clock = jd.clock.speeds([1.0] * 7 + [0.1])  # gradients a second
    task = jd.tasks.digits(8)
    digits = jd.data.digits.load()

    # The server takes a step for each gradient, not for the mean of eight: it needs an eighth of the rate.
    algorithms = {
        "all_reduce": jd.timed(jd.all_reduce(optax.sgd(0.4)), clock),
        "downpour": jd.downpour(optax.sgd(0.05), clock=clock),
    }

    for name, algorithm in algorithms.items():
        trainer = jd.execute(algorithm, task.loss_fn, workers=8)
        state = trainer.init(task.init(jax.random.key(0)))

        step = 0
        elapsed = 0.0
        while elapsed < seconds:
            state, metrics = trainer.step(state, task.stream.batch(step))
            elapsed = float(metrics["simulated_seconds"])
            step += 1

        predictions = task.predict(trainer.readout(state), digits.test_images).argmax(-1)
        accuracy = (predictions == digits.test_labels).mean()
        jd.processes.print_once(
            f"{name:10}  {step:3d} steps in {elapsed:.0f} s  test accuracy {accuracy:.3f}"
        )


if __name__ == "__main__":
    jd.processes.initialize()  # connects the hosts of a TPU slice; does nothing on a laptop
    tyro.cli(main)
