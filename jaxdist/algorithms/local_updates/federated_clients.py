"""Which clients take part in a round of federated averaging, and how much each counts."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from numpy.typing import ArrayLike

from jaxdist import worker
from jaxdist.algorithms.base import Bank
from jaxdist.algorithms.local_updates.client_sampling import Cohort, cohort
from jaxdist.algorithms.local_updates.privacy import shortened
from jaxdist.algorithms.periodic import every
from jaxdist.communication import reduction
from jaxdist.communication.reduction import robust
from jaxdist.communication.reduction.robust_sharded import robust_reducer
from jaxdist.errors import Refused
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.arguments import check_number, is_count
from jaxdist.worker.precision import upcast


class Clients(NamedTuple):
    """The arguments of `jd.federated` about clients. The number of workers is known only while tracing.

    Attributes:
      total: the number of clients; None: one for each worker.
      per_round: the number of workers that take part in a round; None: all.
      weights: the weight of each client, float64 [total]; None: equal weights.
      seed: the seed for drawing clients.
      clip: the largest norm of a model delta; None: no clipping.
      reducer: a robust aggregator to use in place of the mean; None: the mean.
    """

    total: int | None
    per_round: int | None
    weights: np.ndarray | None
    seed: int
    clip: float | None = None
    reducer: reduction.Robust | None = None

    def make_reducer(self) -> reduction.Reducer:
        """The reducer that combines the model deltas."""
        return reduction.choose_reducer("federated", None, self.reducer)

    def clip_delta(self, d: Params) -> Params:
        """Clips a model delta to the norm `clip`."""
        if self.clip is None or not jax.tree.leaves(d):
            return d
        return shortened(d, self.clip)

    def are_workers(self) -> bool:
        """Whether every worker is one client, and all take part in all rounds with equal weights."""
        return self.total is None and self.per_round is None and self.weights is None

    def make_sampler(self, workers: int | None = None) -> Cohort:
        """The client sampler for this number of workers; None means the current number."""
        if workers is None:
            workers = worker.count()
        sampler = cohort(
            self.total or workers, workers, self.seed, clients_per_round=self.per_round
        )
        if self.weights is not None and len(self.weights) != sampler.clients:
            raise Refused(
                f"client_weights has {len(self.weights)} entries for {sampler.clients} clients: expected "
                "one for each; write np.array([len(shard) for shard in shards])"
            )
        return sampler

    def make_pool(self, local_steps: int, *, has_controls: bool) -> Bank | None:
        """The client pool, if there is one; `has_controls` means that each client has a control variate."""
        if self.total is None:
            return None
        has_equal_weights = self.weights is None or len(np.unique(self.weights)) == 1
        return Bank(
            clients=self.total,
            slot=lambda step: self.slot(step // local_steps),
            drawn=lambda step, workers: self.make_sampler(workers)(step // local_steps),
            is_anonymous=has_equal_weights and not has_controls,
        )

    def sample_workers(self, round: jax.Array) -> jax.Array:
        """Which workers take part in a round: bool [workers]."""
        return self.make_sampler().delivers(round, alive=worker.alive())

    def slot(self, round: jax.Array) -> jax.Array:
        """The index of the client that this worker runs in a round, among its own clients."""
        sampler = self.make_sampler()
        return sampler(round)[worker.index()] % (sampler.clients // sampler.workers)

    def weight_delta(self, d: Params, round: jax.Array) -> Params:
        """This worker's model delta, scaled so that the mean over all workers is the weighted mean."""
        if self.per_round is None and self.weights is None:
            return d

        sampler = self.make_sampler()
        weights = jnp.ones(sampler.workers)
        if self.weights is not None:
            weights = jnp.asarray(self.weights, weights.dtype)[sampler(round)]
        weights = jnp.where(self.sample_workers(round), weights, 0)

        present = jnp.asarray(worker.present_count()).astype(weights.dtype)
        total = weights.sum()
        share = (weights * present / jnp.where(total > 0, total, 1))[worker.index()]
        return jax.tree.map(lambda d: share.astype(d.dtype) * d, d)

    def aggregate_deltas(self, d: Params, round: jax.Array) -> Params:
        """The weighted mean of the clipped model deltas so far; under a robust aggregator, their median."""
        d = self.clip_delta(d)
        if self.reducer is None:
            return reduction.mean(self.weight_delta(d, round))
        among = None if self.per_round is None else self.sample_workers(round)
        median, _ = robust_reducer(robust.median()).mean(d, reduction.Residual((), ()), among=among)
        return median

    def relative_weights(self) -> jax.Array:
        """The weights of this worker's clients, divided by the mean of all: [clients / workers]."""
        assert self.weights is not None
        table = (self.weights / self.weights.mean()).reshape(self.make_sampler().workers, -1)
        return jnp.asarray(table)[worker.index()]

    def weight_control(self, dc: Params, round: jax.Array) -> Params:
        """The dc_i of this worker's client, scaled so that SCAFFOLD's c is the weighted mean of all c_i."""
        if self.weights is None or not jax.tree.leaves(dc):
            return dc
        weight = self.relative_weights()[self.slot(round)]
        return jax.tree.map(lambda dc: weight.astype(dc.dtype) * dc, dc)

    def add_control_error(self, dc: Params, bank: PyTree, c: Params, round: jax.Array) -> Params:
        """Adds to `weight_control` this worker's part of the weighted mean c_i minus c.

        Releases up to 0.2.0 saved the unweighted mean as c, and increments alone would keep that error.
        This reads all c_i, so it happens only once in clients / workers rounds.
        """
        weights = self.relative_weights()

        def add_to_leaf(dc: jax.Array, rows: jax.Array, c: jax.Array) -> jax.Array:
            return dc + worker.ordered_sum(upcast(rows) - upcast(c)[None]).astype(dc.dtype)

        def add(dc: Params) -> Params:
            return jax.tree.map(add_to_leaf, dc, scale_rows(bank, weights), c)

        return every(len(weights), round, add, dc)

    def reassign(self, bank: PyTree, fresh: Any) -> Any:
        """Reassigns the clients' states to another number of workers: `[workers, clients / workers, ...]`."""

        def reshape(old: np.ndarray, new: np.ndarray) -> np.ndarray:
            saved_clients = old.shape[0] * old.shape[1]
            expected_clients = new.shape[0] * new.shape[1]
            if saved_clients != expected_clients:
                raise Refused(
                    f"the saved state has {saved_clients} clients and {expected_clients} are expected; write "
                    f"jd.federated(..., clients={saved_clients})"
                )
            return old.reshape(new.shape)

        return jax.tree.map(reshape, bank, fresh)


def write_row(bank: jax.Array, row: jax.Array, *, slot: jax.Array) -> jax.Array:
    """Replaces row `slot` of the clients' control variates."""
    return lax.dynamic_update_index_in_dim(bank, row, slot, 0)


def read_next_row(
    bank: jax.Array, row: jax.Array, *, slot: jax.Array, next_slot: jax.Array
) -> jax.Array:
    """Reads row `next_slot` of the control variates, as if row `slot` were already replaced by `row`."""
    is_same_client = slot == next_slot
    stored_row = lax.dynamic_index_in_dim(bank, next_slot, keepdims=False)
    return jnp.where(is_same_client, row, stored_row)


def scale_rows(bank: PyTree, weights: jax.Array | np.ndarray) -> PyTree:
    """Multiplies each client's row of the control variates by its weight."""

    def scale(rows: jax.Array) -> jax.Array:
        column_shape = (-1,) + (1,) * (rows.ndim - 1)
        return rows * weights.astype(rows.dtype).reshape(column_shape)

    return jax.tree.map(scale, bank)


def check_weights(client_weights: ArrayLike) -> np.ndarray:
    """The weights of clients as float64. Rejects anything but a vector of positive numbers."""
    weights = np.asarray(client_weights, np.float64)
    if weights.ndim != 1 or not (np.isfinite(weights) & (weights > 0)).all():
        raise Refused(
            f"client_weights={client_weights!r}: expected one positive number for each client; write "
            "np.array([len(shard) for shard in shards])"
        )
    return weights


def check_clip_and_reducer(clients: Clients, *, has_controls: bool) -> None:
    """Rejects an invalid `clip` or `reducer`, and options that let a Byzantine client bypass the reducer."""
    if clients.clip is not None:
        check_number("clip", clients.clip, write="clip=1.0", zero=False)

    aggregator = clients.reducer
    if aggregator is None:
        return
    if not isinstance(aggregator, reduction.Robust):
        raise Refused(
            f"reducer={aggregator!r} is not a robust aggregator; write reducer=jd.robust.median()"
        )
    if has_controls or clients.weights is not None:
        option = "correction=jd.scaffold()" if has_controls else "client_weights"
        raise Refused(
            f"reducer={aggregator!r} with {option}, by which a single client could still decide the result; "
            "leave out one of them"
        )
    if clients.per_round is not None and is_count(clients.per_round):
        aggregator.check(clients.per_round, "clients in a round")
