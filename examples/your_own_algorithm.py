"""An algorithm of your own: the mean of clipped gradients. It is checked, and then trains a model.

    python examples/your_own_algorithm.py [--steps 100]

Each worker clips its gradient to at most `norm`, so that no worker can move the model far. The check needs
a device for each worker, so this program simulates eight on the CPU.

It prints:

    clipped_mean, 8 workers
      accepted by jd.execute                for 8 workers
      numbers stay finite                   up to 1 in 12 steps
      stable state                          5 arrays keep shape and dtype
      one compile                           1 program for 12 steps
      same answer on any layout             on 2, 8 devices, off by 1.5e-07 at most
      every gradient counts                 all 8 move the readout
      workers communicate                   each reaches 7 others or more
      declared bytes                        36 a step, as in the program
      restored state continues identically  bit for bit after 6 steps
    loss after 100 steps: 0.132
"""

import os
from typing import Any, NamedTuple

# Eight simulated CPU devices, with two threads each. The training still uses accelerators if there are any.
os.environ.update(JAX_NUM_CPU_DEVICES="8", NPROC="16")

import jax
import jax.numpy as jnp
import optax
import tyro

import jaxdist as jd


class Shared(NamedTuple):
    """The state that is the same on all workers."""

    params: Any
    inner: Any


def clipped_mean(inner: optax.GradientTransformation, *, norm: float) -> jd.Algorithm:
    """With gradients g_i and an optax optimizer: x <- x + inner(mean_i(g_i min(1, norm / |g_i|)))."""

    def init(params):
        return jd.State(step=jnp.int32(0), shared=Shared(params, inner.init(params)), local=())

    def update(grads, state, *, key, value, objective):
        scale = jnp.minimum(1.0, norm / optax.tree.norm(grads))
        clipped = jax.tree.map(lambda g: scale * g, grads)
        mean = jd.worker.mean(clipped)  # This is the only communication.

        updates, inner_state = inner.update(mean, state.shared.inner, state.shared.params)
        params = optax.apply_updates(state.shared.params, updates)
        return jd.State(step=state.step + 1, shared=Shared(params, inner_state), local=())

    return jd.Algorithm(
        name="clipped_mean",
        init=init,
        gradient_at=lambda state: state.shared.params,
        update=update,
        readout=lambda state: state.shared.params,
        bytes_per_step=lambda params, step: sum(x.nbytes for x in jax.tree.leaves(params)),
        rooms=(Shared, tuple),  # the types of the shared and the local state
    )


def main(*, steps: int = 100) -> None:
    """Checks the algorithm, and trains with it."""
    algorithm = clipped_mean(optax.sgd(0.1, momentum=0.9), norm=1.0)
    jd.processes.print_once(jd.testing.check(algorithm, workers=8))

    task = jd.tasks.digits(8)
    trainer = jd.execute(algorithm, task.loss_fn, workers=8)
    state = trainer.init(task.init(jax.random.key(0)))
    metrics = {}
    for step in range(steps):
        state, metrics = trainer.step(state, task.stream.batch(step))
    jd.processes.print_once(f"loss after {steps} steps: {metrics['loss']:.3f}")


if __name__ == "__main__":
    jd.processes.initialize()  # connects the hosts of a TPU slice; does nothing on a laptop
    tyro.cli(main)
