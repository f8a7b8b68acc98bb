"""DeMo: every worker has its own momentum, and sends only its largest frequency components."""

from typing import NamedTuple, Never

import jax
import jax.numpy as jnp
import optax

from jaxdist import worker
from jaxdist.algorithms.base import Algorithm, State, apply, check_optimizer, refuse_others
from jaxdist.algorithms.optax_tools.skipped_steps import (
    expose_hidden_nan,
    unless_skipped,
    was_skipped,
)
from jaxdist.algorithms.resize_rules import AVERAGED
from jaxdist.communication import reduction
from jaxdist.compress import dct_top_k
from jaxdist.simulation import waiting
from jaxdist.type_aliases import Params, PyTree


class DemoShared(NamedTuple):
    """The state that all workers share.

    Attributes:
      params: shaped like the parameters.
      inner: the state of the optax optimizer.
    """

    params: Params
    inner: PyTree


class DemoLocal(NamedTuple):
    """The state of one worker.

    Attributes:
      momentum: shaped like the parameters, without the components that were sent.
    """

    momentum: Params


def demo(
    inner: optax.GradientTransformation,
    *others: Never,
    decay: float = 0.999,
    chunk: int | tuple[int, int] = 64,
    keep: int = 8,
) -> Algorithm:
    """Decoupled momentum: each worker sends the largest components of its momentum, and keeps the rest.

    With g_i the gradient of worker i and C(m) the `keep` components of largest magnitude of every chunk
    of m in the discrete cosine transform,

        m_i <- decay m_i + g_i
        q_i  = C(m_i);   m_i <- m_i - q_i
        x   <- x + inner(1/W sum_i q_i)

    The momenta of the workers never become equal; their common components are sent sooner or later. The
    reference implementation steps along the sign: `optax.chain(optax.scale_by_sign(), optax.sgd(lr))`. As in
    any optimizer with momentum, the learning rate is applied after the momentum: a component that was kept
    back gets the learning rate of the step in which it is sent.

    The defaults take chunks of 64 entries from each flattened leaf. The authors take square blocks of
    matrices: `chunk=(64, 64), keep=32` sends 32 of 4,096 components, and `chunk=64, keep=32` half of all.

    Args:
      inner: the optax optimizer for the mean of the sent components. It runs once for all workers, and needs
        no momentum.
      others: must be empty. If you pass a topology, the error names an algorithm that takes one.
      decay: decay of the momenta.
      chunk: number of entries that are transformed together, or the sides of blocks of matrices; see
        `jd.compress.dct_top_k`.
      keep: number of components of each chunk that are sent.

    Returns:
      An `Algorithm`. Shared state: `DemoShared`. State of each worker: `DemoLocal`.

    Raises:
      Refused: `inner` is not an optax optimizer, or `keep` is more than `chunk`.

    Communication:
      Per step an all-gather of `jd.compress.dct_top_k(keep, chunk=chunk).bytes(params)` bytes.

    Example:
      >>> import jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> algorithm = jd.demo(optax.sgd(0.02), decay=0.5, chunk=4, keep=1)
      >>> trainer = jd.execute(algorithm, loss, workers=4)
      >>> state = trainer.init(jnp.zeros(4))
      >>> for _ in range(200):
      ...     state, metrics = trainer.step(state, jnp.arange(16.0).reshape(4, 4) / 8)
      >>> bool(jnp.abs(trainer.readout(state) - jnp.arange(6.0, 10.0) / 8).max() < 0.2)
      True

    References:
      Peng, Quesnelle, Kingma, DeMo: Decoupled Momentum Optimization, 2024. arXiv:2411.19870
    """
    refuse_others("demo", others)
    check_optimizer("inner", inner)
    compressor = dct_top_k(keep, chunk=chunk)

    def init(params: Params) -> State:
        momentum = worker.vary(jax.tree.map(jnp.zeros_like, params))
        return State(jnp.int32(0), DemoShared(params, inner.init(params)), DemoLocal(momentum))

    def update(grads: Params, state: State, *, key, value, objective) -> State:
        shared: DemoShared = state.shared
        m = jax.tree.map(lambda m, g: decay * m + g, state.local.momentum, grads)

        # q_i = C(m_i);   m_i <- m_i - q_i
        q = reduction.average(m, compressor, key=key)
        m = jax.tree.map(jnp.subtract, m, q.decoded)

        # x <- x + inner(1/W sum_i q_i)
        mean = expose_hidden_nan(q.mean, grads, shared.inner)
        x, inner_state = apply(inner, mean, shared.inner, shared.params, value=worker.mean(value))

        skipped = was_skipped(shared.inner, inner_state)
        m = unless_skipped(skipped, m, state.local.momentum)
        return State(state.step + 1, DemoShared(x, inner_state), DemoLocal(m))

    return Algorithm(
        name="demo",
        init=init,
        gradient_at=lambda state: state.shared.params,
        update=update,
        readout=lambda state: state.shared.params,
        bytes_per_step=lambda params, step: compressor.bytes(params),
        synchronization=waiting.everyone(gathers=compressor.route == "gather"),
        resize=AVERAGED,
        rooms=(DemoShared, DemoLocal),
    )
