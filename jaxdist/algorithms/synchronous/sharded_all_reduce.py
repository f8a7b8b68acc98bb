"""Synchronous data parallelism with the optimizer state sharded over the workers (ZeRO-1)."""

from functools import partial
from typing import Any, Literal, NamedTuple, Never

import jax
import jax.numpy as jnp
import optax
from jax.typing import DTypeLike

from jaxdist import worker
from jaxdist.algorithms.base import (
    Algorithm,
    Features,
    MeanUpdate,
    Resize,
    State,
    check_optimizer,
    refuse_others,
    size_bytes,
)
from jaxdist.algorithms.optax_tools import sharded_totals
from jaxdist.algorithms.resize_rules import reshard_rows
from jaxdist.algorithms.synchronous import sharded_elements, sharded_matrices
from jaxdist.algorithms.synchronous.sharded_matrices import MatricesLocal, shard_by_matrices
from jaxdist.communication.reduction.shards import (
    from_rows,
    gather_shards,
    rows,
    scattered_mean,
    take_own_shard,
)
from jaxdist.compress import Compressor
from jaxdist.errors import Refused
from jaxdist.simulation import waiting
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.arguments import check_choice
from jaxdist.worker.shapes import cached_eval_shape

Unit = Literal["element", "leaf"]


class ShardedAllReduceShared(NamedTuple):
    """The state that all workers share.

    Attributes:
      params: shaped like the parameters.
      inner: None, unless the optimizer needs whole leaves: then its state that belongs to no leaf.
    """

    params: Params
    inner: PyTree = None


class ShardedAllReduceLocal(NamedTuple):
    """The state of one worker.

    Attributes:
      inner: the state of the optimizer for this worker's shard of every leaf, or a `MatricesLocal` if the
        optimizer needs whole leaves.
    """

    inner: PyTree


def sharded_all_reduce(
    inner: optax.GradientTransformation,
    *others: Never,
    compressor: Compressor | None = None,
    unit: Unit = "element",
) -> Algorithm:
    """The step of `jd.all_reduce` with 1/W of the optimizer state on every worker (ZeRO-1).

    With x the parameters that all workers share, P_i the i-th of W equal parts and f_i the loss on
    worker i's data,

        g_i  = P_i (1/W sum_j grad f_j(x))      a reduce-scatter
        y_i  = P_i x + inner(g_i)               on this worker's part alone
        x    = y_1, ..., y_W                    an all-gather

    It sends as much as an all-reduce, because a ring all-reduce consists of the same two operations. It saves
    memory and arithmetic: with Adam in float32, 8 bytes per parameter become 8/W. Use it instead of
    `jd.all_reduce` if the optimizer state does not fit into memory. Parameters and gradients are not sharded.
    To shard them too, spread each worker over several devices with a mesh axis named "fsdp", and use
    `jd.all_reduce`, whose optimizer state is then sharded like the parameters.

    Every leaf is split separately, so optimizers with labels or masks by path work. It is split along the
    longest axis that W divides; without one it is flattened and padded with zeros. If the model scans over
    its layers, as `jd.models.GPT` does, each layer's gradient is sent while that of the next is computed.

    These shards suit an *elementwise* optimizer, whose update of an element depends only on its own
    gradients, value and state: Adam, Lion, Adagrad, momentum, weight decay, schedules. It may also reduce
    leaves to scalars, as `optax.clip_by_global_norm` and `optax.apply_if_finite` do, anywhere in a chain or
    inside other optimizers. These reductions are found in its jaxpr, and are computed over all shards. Any
    other optimizer, such as Muon, Adafactor or one with a mask by shape, runs as with `unit="leaf"`.

    With `unit="leaf"`, any optimizer that looks at one leaf at a time works: Muon, Shampoo, SOAP, LAMB. Whole
    matrices are assigned to the workers, balanced by the cost r r (r + 2 c) for r rows and c >= r columns.
    Each worker updates its own matrices, of which it keeps a second copy, and all gather them. If the
    optimizer treats the positions along a leaf's leading axis separately, as Muon does with the layers of a
    scan (`muon_weight_dimension_numbers`) and Adam with the rows of an embedding, these are assigned one by
    one. Global norms and `optax.apply_if_finite` work here too. What precedes such a reduction is computed
    twice, so clip before Muon and not after it. If a worker has several devices, they split its matrices,
    and it computes as many matrices of each shape as the worker that has the most.

    Args:
      inner: the optax optimizer for the mean gradient. Its state is sharded.
      others: must be empty. If you pass a topology, the error names an algorithm that takes one.
      compressor: `jd.compress.cast(jnp.bfloat16, summed=True)` sends and sums the gradients in that dtype.
        None means in at least float32. Parameters are sent as they are.
      unit: the smallest part that a worker is assigned: `"element"` if the optimizer allows it, or `"leaf"`.

    Returns:
      An `Algorithm`. Shared state: `ShardedAllReduceShared`. State of each worker: `ShardedAllReduceLocal`.
      For `"leaf"`: `MatricesShared` and `MatricesLocal`.

    Raises:
      Refused: `compressor` is any other compressor; `inner` is not an optax optimizer, or combines leaves
        before it has reduced them to scalars (raised by `trainer.init`); workers can drop
        out (`jd.faulty`).

    Communication:
      Per step one reduce-scatter of size(params) bytes, in at least float32 or the dtype of the compressor,
      and one all-gather of size(params) / W bytes from every worker, both with padding. The TPU compiler may
      replace the reduce-scatter by an all-reduce (docs/reference/compiler_options.md). Each worker's matrices
      are padded to the size of the largest set; if that would double their size, as with more workers than
      matrices, two all-reduces send them. A global norm or `optax.apply_if_finite` adds one all-reduce of a
      scalar for each leaf; reductions that do not depend on each other share it.

    Example:
      >>> import jaxdist as jd
      >>> loss = lambda x, targets: jnp.mean((x - targets) ** 2)
      >>> trainer = jd.execute(jd.sharded_all_reduce(optax.sgd(0.25)), loss, worker_axis="data")
      >>> state = trainer.init(jnp.zeros(()))
      >>> for _ in range(20):
      ...     state, metrics = trainer.step(state, jnp.arange(8.0))
      >>> print(f"{trainer.readout(state):.4f}")  # the mean of the eight targets
      3.5000

    References:
      Rajbhandari et al., ZeRO: Memory Optimizations Toward Training Trillion Parameter Models, SC 2020.
      arXiv:1910.02054
    """
    refuse_others("sharded_all_reduce", others)
    check_optimizer("inner", inner)
    check_choice("unit", unit, Unit)
    dtype = None if compressor is None else _sum_dtype(compressor)
    shard = shard_by_matrices if unit == "leaf" else _shard_by_elements
    return Algorithm(
        name="sharded_all_reduce",
        gradient_at=lambda state: state.shared.params,
        readout=lambda state: state.shared.params,
        synchronization=waiting.everyone(sharded=True),
        inner=inner,
        features=Features(is_builtin=True),
        **shard(inner, dtype),
    )


def _shard_by_elements(
    inner: optax.GradientTransformation, dtype: DTypeLike | None
) -> dict[str, Any]:
    """The fields of `Algorithm` for `unit="element"`; gradients are summed in `dtype`."""
    matrices = shard_by_matrices(inner, dtype)
    by_leaf: MeanUpdate = matrices["update"]
    # `init` is traced several times; each structure is analyzed once.
    totals_cache: dict[Any, list[sharded_totals.Total] | None] = {}

    def find_totals(params: Params) -> list[sharded_totals.Total] | None:
        leaves, structure = jax.tree.flatten(params)
        cache_key = structure, *((x.shape, x.dtype) for x in leaves), worker.count()
        if cache_key not in totals_cache:
            totals_cache[cache_key] = sharded_elements.find_totals(inner, params, worker.count())
        return totals_cache[cache_key]

    def init(params: Params) -> State:
        if find_totals(params) is None:
            return _from_matrices(matrices["init"](params))
        arrays = jax.tree.map(jnp.asarray, inner.init(take_own_shard(params)))
        local = ShardedAllReduceLocal(worker.vary(arrays))
        return State(jnp.int32(0), ShardedAllReduceShared(params), local)

    def scatter(grads: Params) -> PyTree:
        if find_totals(grads) is None:
            return by_leaf.mean(grads)
        return scattered_mean(grads, dtype)

    def step(mean: PyTree, state: State, *, value: jax.Array, **_: Any) -> State:
        x = state.shared.params
        totals = find_totals(x)
        if totals is None:
            return _from_matrices(by_leaf.step(mean, _as_matrices(state), value=value))

        y, inner_state = sharded_elements.step_shard(
            inner, mean, state.local.inner, x, value=value, has_totals=bool(totals)
        )
        return State(
            state.step + 1,
            ShardedAllReduceShared(gather_shards(y, x)),
            ShardedAllReduceLocal(inner_state),
        )

    def bytes_per_step(params: Params, step: int) -> int:
        totals = find_totals(params)
        if totals is None:
            return matrices["bytes_per_step"](params, step)

        def as_summed(x: jax.ShapeDtypeStruct) -> jax.ShapeDtypeStruct:
            return jax.ShapeDtypeStruct(x.shape, dtype or worker.accumulation_dtype(x.dtype))

        workers = worker.count()
        padded = cached_eval_shape(rows, params, workers)
        scatter_bytes = size_bytes(jax.tree.map(as_summed, padded))
        gather_bytes = size_bytes(padded) // workers
        return scatter_bytes + gather_bytes + sharded_totals.sent_bytes(totals, workers)

    summary = "shared state is kept; the optimizer state is split over the new workers"
    return {
        "init": init,
        "update": MeanUpdate(step, sharded=True, dtype=dtype, scatter=scatter),
        "bytes_per_step": bytes_per_step,
        "resize": Resize(partial(_resize, inner), summary),
        "rooms": (ShardedAllReduceShared, ShardedAllReduceLocal),
    }


def _sum_dtype(compressor: Compressor) -> Any:
    """The dtype in which the network adds messages; rejects a compressor without one."""
    if getattr(compressor, "sum_dtype", None) is None:
        raise Refused(
            f"jd.sharded_all_reduce was given compressor={compressor!r}, whose messages cannot be summed in "
            "transit; write jd.compress.cast(jnp.bfloat16, summed=True), or jd.all_reduce"
        )
    return compressor.sum_dtype


def _as_matrices(state: State) -> State:
    return state._replace(local=state.local.inner)


def _from_matrices(state: State) -> State:
    return State(
        state.step, ShardedAllReduceShared(*state.shared), ShardedAllReduceLocal(state.local)
    )


def _resize(inner: optax.GradientTransformation, state: State, fresh: State) -> State:
    """Converts the state for another number of workers; see `Resize.rule`.

    An optimizer with a mask by shape may need whole leaves for only one of the two numbers of workers.
    """
    params = state.shared.params
    old = state.local.inner
    like = jax.eval_shape(inner.init, params)
    if isinstance(old, MatricesLocal):
        whole = sharded_matrices.assemble_state(inner, _as_matrices(state))
        old = jax.tree.map(lambda x: x[None], whole)

    if not isinstance(fresh.local.inner, MatricesLocal):
        local = ShardedAllReduceLocal(reshard_rows(old, fresh.local.inner, like))
        return State(state.step, ShardedAllReduceShared(params), local)

    def unshard(x: jax.Array, like: jax.ShapeDtypeStruct) -> jax.Array:
        is_replicated = x.shape[1:] == like.shape
        return x[0] if is_replicated else from_rows(x, like.shape)

    whole = jax.tree.map(unshard, old, like)
    resized = sharded_matrices.shard_state(inner, whole, state, _as_matrices(fresh))
    return _from_matrices(resized)
