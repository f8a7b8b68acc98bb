"""Microbatches and data-parallel workers give the loss, the gradient and the metrics of the whole batch."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx
from jax import lax
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P
from stand_ins.split_losses import (
    BATCH,
    PARAMS,
    WITH_EMPTY_PART,
    N,
    add_chunk,
    assert_close,
    assert_exact,
    embed,
    errors,
    fuse,
    in_scan,
    make_chunks,
    make_mesh,
    masked,
    penalty,
    predict,
    take_step,
)

import jaxdist as jd
from jaxdist.models.cross_entropy import tiled_cross_entropy

pytestmark = pytest.mark.usefixtures("standard_promotion")
BOTH = {"worker_axis": "data", "accumulate": 2}


@pytest.fixture(autouse=True)
def rank_promotion():
    with jax.numpy_rank_promotion("allow"):
        yield


def ignore_index(params, batch):
    labels = jnp.where(batch["mask"] > 0, batch["labels"], -100).ravel()
    logp = jax.nn.log_softmax(predict(params, batch).reshape(-1, N))
    chosen = logp[jnp.arange(len(labels)), labels.clip(0)]
    return -jnp.where(labels >= 0, chosen, 0).sum() / jnp.maximum((labels >= 0).sum(), 1)


def if_any(params, batch):
    return lax.cond(batch["mask"].any(), masked, lambda *_: 0.0, params, batch)


def in_python_loop(params, batch):
    tokens = make_chunks(batch, -1)
    totals = 0.0, 0.0
    for start in range(0, len(tokens["mask"]), N):
        totals = add_chunk(
            params, totals, {name: x[start : start + N] for name, x in tokens.items()}
        )
    return totals[0] / totals[1]


def by_index(params, batch):
    def add(i, totals):
        return add_chunk(params, totals, jax.tree.map(lambda x: x[i], batch))

    total, count = lax.fori_loop(0, len(batch["mask"]), add, (0.0, 1e-3))
    return total / count


def in_map(params, batch):
    sums = lax.map(partial(add_chunk, params, (0.0, 0.0)), make_chunks(batch, -1, N))
    return sums[0].sum() / sums[1].sum()


MASKED_MEANS = {
    "sum over sum": masked,
    "weights first": lambda p, b: (errors(p, b) * (b["mask"] / b["mask"].sum())).sum(),
    "ignored index": ignore_index,
    "scan over examples": lambda p, b: in_scan(p, make_chunks(b, -1, N)),
    "fused mean": fuse(lambda total, mask: total / mask.sum()),
    "where": lambda p, b: errors(p, b).mean(where=b["mask"] > 0),
    "average": lambda p, b: jnp.average(errors(p, b), weights=b["mask"]),
    "ratio of means": lambda p, b: (errors(p, b) * b["mask"]).mean() / b["mask"].mean(),
    "einsum": lambda p, b: jnp.einsum("bt,bt", errors(p, b), b["mask"]) / b["mask"].sum(1).sum(),
    "nanmean": lambda p, b: jnp.nanmean(jnp.where(b["mask"] > 0, errors(p, b), jnp.nan)),
    "conditional": if_any,
    "in jit and remat": jax.jit(jax.checkpoint(masked)),
    "with a penalty": lambda p, b: masked(p, b) + 0.1 * penalty(p),
    "scan over time": lambda p, b: in_scan(p, jax.tree.map(jnp.transpose, make_chunks(b, -1, N))),
    "two chunks": lambda p, b: in_scan(p, make_chunks(b, 2, -1)),
    "map": in_map,
    "loop in Python": in_python_loop,
    "fused sum": lambda p, b: fuse(lambda total, _: total)(p, b) / b["mask"].sum(),
    "root": lambda p, b: jnp.sqrt(masked(p, b)),
}


def balance(params, batch):
    def layer(states, scale):
        gates = jax.nn.softmax(scale * states @ params["head"])
        load = jax.nn.one_hot(gates.argmax(-1), N).mean((0, 1))
        return states * gates.max(-1, keepdims=True), N * load @ gates.mean((0, 1))

    _, imbalances = lax.scan(layer, embed(params, batch), jnp.float32([1, 2]))
    return masked(params, batch) + imbalances.sum()


def advantages(params, batch):
    gains = batch["reward"] - lax.stop_gradient(predict(params, batch)[:, 0, 0])
    return (errors(params, batch).sum(1) * (gains - gains.mean()) / gains.std()).mean()


def grouped(params, batch):
    rewards = batch["reward"].reshape(-1, N)
    gains = (rewards - rewards.mean(1, keepdims=True)).ravel()
    return (errors(params, batch) * gains[:, None] * batch["mask"]).sum() / batch["mask"].sum()


def sorted_by_expert(params, batch):
    states = embed(params, batch).reshape(-1, N)
    order = jnp.argsort(batch["labels"].ravel())
    outputs = (states[order] @ params["head"])[jnp.argsort(order)]
    return jnp.square(outputs).sum(-1).mean(where=batch["mask"].ravel() > 0)


def in_ragged_groups(params, batch):
    experts = batch["labels"].ravel() % 2
    order = jnp.argsort(experts)
    states = embed(params, batch).reshape(-1, N)[order]
    outputs = lax.ragged_dot(states, jnp.stack([*params.values()]), jnp.bincount(experts, length=2))
    return jnp.square(outputs[jnp.argsort(order)]).sum(-1).mean(where=batch["mask"].ravel() > 0)


def route(apply_experts):
    """A loss whose experts get the tokens in their order, and the size of each one's group."""

    def loss_fn(params, batch):
        experts = (predict(params, batch)[..., 0] > 0).ravel().astype(int)
        order = jnp.argsort(experts)
        states = embed(params, batch).reshape(-1, N)[order]
        matrices = jnp.stack([*params.values()])
        outputs = apply_experts(states, matrices, jnp.bincount(experts, length=2))
        squares = jnp.square(outputs[jnp.argsort(order)]).sum(-1)
        return squares.mean(where=batch["mask"].ravel() > 0)

    return loss_fn


def by_row_masks(states, matrices, sizes):
    rows = jnp.arange(len(states))[:, None]
    ends = jnp.cumsum(sizes)
    masks = [(rows >= ends[i] - sizes[i]) & (rows < ends[i]) for i in range(2)]
    return jnp.where(masks[0], states @ matrices[0], 0) + masks[1] * (states @ matrices[1])


def by_repeated_weights(states, matrices, sizes):
    experts = jnp.repeat(jnp.arange(2), sizes, total_repeat_length=len(states))
    return jnp.einsum("td,tde->te", states, matrices[experts])


def by_searched_offsets(states, matrices, sizes):
    experts = jnp.searchsorted(jnp.cumsum(sizes), jnp.arange(len(states)), side="right")
    return jnp.einsum("td,te,edf->tf", states, jax.nn.one_hot(experts, 2), matrices)


def first_rows(params, batch):
    """The examples are not reordered, so this count is that of the whole batch."""
    is_counted = jnp.arange(len(batch["reward"])) < (batch["reward"] > 0).sum()
    return (errors(params, batch) * is_counted[:, None]).mean()


def stratified(params, batch):
    times = (0.3 + jnp.arange(len(batch["mask"]))) / len(batch["mask"])
    return (errors(params, batch) * times[:, None]).mean()


def by_class(params, batch):
    labels = batch["labels"].ravel()
    sums = jax.ops.segment_sum(errors(params, batch).ravel(), labels, N)
    return (sums / jnp.ones(N).at[labels].add(1)).mean()


def with_metrics(params, batch):
    losses = errors(params, batch)
    hits = predict(params, batch).argmax(-1) == batch["labels"]
    return masked(params, batch), {
        "tokens": (batch["mask"] > 0).sum(),
        "examples": len(losses),
        "worst": losses.max(),
        "best of each position": losses.min(0),
        "any hit": hits.any(),
        "perplexity": jnp.exp(masked(params, batch)),
        "accuracy": hits.mean(where=batch["mask"] > 0),
        "spread of rewards": batch["reward"].std(),
        "mean": losses.mean(),
        "rows": losses,
        "columns": losses.T,
    }


OTHERS = {
    "metrics": with_metrics,
    "sum": lambda p, b: errors(p, b).sum() + penalty(p),
    "balance of experts": balance,
    "advantages": advantages,
    "variance": lambda p, b: errors(p, b).std() + errors(p, b).var(ddof=1),
    "penalty over the length": lambda p, b: errors(p, b).mean() + penalty(p) / len(b["mask"]),
    "divided first": lambda p, b: (errors(p, b) / b["mask"].size).sum(),
    "worst example": lambda p, b: errors(p, b).max(),
    "soft maximum": lambda p, b: jax.nn.logsumexp(errors(p, b)),
    "covariance": lambda p, b: jnp.square(jnp.cov(predict(p, b)[:, 0].T)).mean(),
    "count from the model": lambda p, b: errors(p, b).mean(where=predict(p, b).max(-1) > 0.5),
    "learned weight": lambda p, b: jnp.exp(-p["head"][0, 0]) * masked(p, b) + p["head"][0, 0],
    "sorted by expert": sorted_by_expert,
    "dropless experts": in_ragged_groups,
    "experts with masks of rows": route(by_row_masks),
    "experts with repeated weights": route(by_repeated_weights),
    "experts with searched offsets": route(by_searched_offsets),
    "as many rows as a count": first_rows,
    "stratified times": stratified,
    "mean of classes": by_class,
    "loop by index": by_index,
    "mean of rows": lambda p, b: errors(p, b).mean(1, where=b["mask"] > 0).mean(),
}


def mark_first(names, count):
    marks = [pytest.mark.medium] * count + [pytest.mark.slow] * len(names)
    return [pytest.param(name, marks=mark) for name, mark in zip(names, marks, strict=False)]


@pytest.mark.parametrize("name", ["sum over sum", *mark_first([*MASKED_MEANS][1:], 18)])
def test_a_masked_mean_is_exact_even_if_a_part_has_no_token(name):
    assert_exact(MASKED_MEANS[name], WITH_EMPTY_PART, **BOTH)


@pytest.mark.parametrize("name", mark_first(OTHERS, len(OTHERS)))
def test_any_function_of_sums_and_extremes_is_exact(name):
    assert_exact(OTHERS[name], **BOTH)


@pytest.mark.parametrize("name", mark_first(OTHERS | MASKED_MEANS, 2))
def test_microbatches_of_one_example_are_exact(name):
    assert_exact((OTHERS | MASKED_MEANS)[name], accumulate=16)


@pytest.mark.parametrize("accumulate", [1, 2])
@pytest.mark.parametrize("name", mark_first(["ignored index", *MASKED_MEANS], 1))
def test_a_ratio_is_exact_with_an_axis_of_workers(name, accumulate):
    mesh = jd.make_mesh((2,), ("worker",), devices=jax.devices()[:2])
    assert_exact(MASKED_MEANS[name], WITH_EMPTY_PART, workers=4, mesh=mesh, accumulate=accumulate)


@pytest.mark.medium
@pytest.mark.parametrize("accumulate", [1, 2])
def test_a_constant_beside_a_count_sees_all_workers(accumulate):
    def loss_fn(params, batch):
        is_counted = batch["reward"] == BATCH["reward"][0]
        gains = batch["reward"] / batch["reward"].std(ddof=1)
        return (errors(params, batch).sum(1) * gains * is_counted).sum() / jnp.maximum(
            is_counted.sum(), 1
        )

    assert_exact(loss_fn, workers=4, accumulate=accumulate)


@pytest.mark.medium
def test_chunks_that_pad_two_parts_to_the_size_of_one_are_exact():
    def loss_fn(params, batch):
        padded = {name: jnp.pad(x, (0, -x.size % 16)) for name, x in make_chunks(batch, -1).items()}
        return in_map(params, padded)

    assert_exact(loss_fn, accumulate=16)


@pytest.mark.medium
def test_experts_are_exact_for_workers_that_share_a_device():
    mesh = jd.make_mesh((2,), ("worker",), devices=jax.devices()[:2])
    assert_exact(in_ragged_groups, workers=4, mesh=mesh)


@pytest.mark.medium
def test_a_group_that_fills_a_part_is_not_cut():
    assert_exact(grouped, **BOTH)


@pytest.mark.medium
@pytest.mark.parametrize(("accumulate", "ratio"), [(1, 0), (2, 0), (2, 1)])
def test_a_sum_is_the_mean_over_an_axis_of_workers(accumulate, ratio):
    def compute_loss(params, batch, workers=1):
        total = errors(params, batch).sum() / workers + penalty(params)
        return total + masked(params, batch) if ratio else total

    def loss_fn(params, batch):
        return compute_loss(params, batch), {"tokens": batch["mask"].sum(), "rows": batch["reward"]}

    gradient, metrics = take_step(loss_fn, workers=2, accumulate=accumulate)
    loss, expected = jax.value_and_grad(compute_loss)(PARAMS, BATCH, workers=2)
    assert_close((gradient, metrics["loss"]), (expected, loss))
    assert metrics["tokens"] == BATCH["mask"].sum() / 2
    np.testing.assert_array_equal(metrics["rows"], BATCH["reward"])


@pytest.mark.medium
@pytest.mark.parametrize(
    "options", [{"algorithm": jd.local_sgd(optax.sgd(1.0), period=4)}, {"allow": "split_batch"}]
)
def test_workers_with_their_own_loss_average_their_own_means(options):
    def loss_fn(params, batch):
        return masked(params, batch), {"rows": batch["reward"]}

    parts = jd.data.shard_batch(BATCH, 4 if "allow" in options else 2)
    expected = jax.grad(lambda p: jax.vmap(masked, (None, 0))(p, parts).mean())(PARAMS)
    gradient, metrics = take_step(loss_fn, **BOTH, **options)
    assert_close(gradient, expected)
    np.testing.assert_array_equal(metrics["rows"], BATCH["reward"])


@pytest.mark.medium
@pytest.mark.parametrize(
    "options",
    [
        {"algorithm": jd.sharded_all_reduce(optax.sgd(1.0))},
        {"algorithm": jd.all_reduce(optax.sgd(1.0), compressor=jd.compress.top_k(1.0))},
        {"reproducible": True},
    ],
    ids=["ZeRO", "compressed", "reproducible"],
)
def test_other_steps_that_average_gradients_are_exact(options):
    assert_exact(with_metrics, **BOTH, **options)


@pytest.mark.medium
def test_only_the_workers_that_take_part_count():
    algorithm = jd.faulty(jd.all_reduce(optax.sgd(1.0)), jd.faults.workers_lost([0]))

    def loss_fn(params, batch):
        return masked(params, batch), {"worst": errors(params, batch).max()}

    gradient, metrics = take_step(loss_fn, algorithm=algorithm, workers=4)
    others = jax.tree.map(lambda x: x[4:], BATCH)
    (loss, aux), expected = jax.value_and_grad(loss_fn, has_aux=True)(PARAMS, others)
    assert_close((gradient, metrics["loss"], metrics["worst"]), (expected, loss, aux["worst"]))


@pytest.mark.medium
def test_a_line_search_sees_the_loss_of_the_whole_batch():
    def train(**options):
        gradient, _ = take_step(
            MASKED_MEANS["root"], algorithm=jd.all_reduce(optax.lbfgs()), **options
        )
        return gradient

    assert_close(train(**BOTH), train(), 1e-4)


@pytest.mark.medium
def test_declared_metrics_keep_their_meaning_beside_normalized_weights():
    def loss_fn(params, batch):
        loss = MASKED_MEANS["weights first"](params, batch)
        count = batch["mask"].sum()
        return loss, {"mean": jd.metrics.Mean(loss, weight=count), "count": jd.metrics.Sum(count)}

    _, metrics = take_step(loss_fn, **BOTH)
    assert_close((metrics["mean"], metrics["count"]), (masked(PARAMS, BATCH), BATCH["mask"].sum()))


@pytest.mark.medium
def test_a_replay_has_the_share_of_its_worker():
    trainer = jd.execute(jd.all_reduce(optax.sgd(1.0)), with_metrics, mesh=make_mesh(), **BOTH)
    state = trainer.init(PARAMS)
    replays = [trainer.replay(state, WITH_EMPTY_PART, worker=i) for i in range(2)]
    mean = jax.tree.map(lambda x, y: (x + y) / 2, *[(x.loss, x.gradient) for x in replays])
    assert_close(mean, jax.value_and_grad(masked)(PARAMS, WITH_EMPTY_PART))


class Counting(nnx.Module):
    def __init__(self):
        self.params = nnx.data(jax.tree.map(nnx.Param, PARAMS))
        self.usage = nnx.BatchStat(jnp.ones(N, jnp.int32))
        self.seen = nnx.BatchStat(jnp.int32(7))
        self.largest = nnx.BatchStat(jnp.float32(0))

    def __call__(self, batch):
        params = {name: x[...] for name, x in self.params.items()}
        self.usage[...] = self.usage[...].at[batch["tokens"]].add(1)
        self.seen[...] += len(batch["tokens"])
        self.largest[...] = jnp.maximum(0.9 * self.largest[...], errors(params, batch).max())
        return masked(params, batch)


@pytest.mark.medium
@pytest.mark.parametrize("options", [{"accumulate": 4}, BOTH])
def test_the_state_of_a_model_is_that_of_the_whole_batch(options):
    trainer = jd.execute(
        jd.all_reduce(optax.sgd(1.0)), Counting.__call__, mesh=make_mesh(), **options
    )
    got = trainer.readout(trainer.step(trainer.init(Counting()), BATCH)[0])
    expected = Counting()
    nnx.Optimizer(expected, optax.sgd(1.0), wrt=nnx.Param).update(
        expected, nnx.grad(Counting.__call__)(expected, BATCH)
    )
    assert got.usage[...].tolist() == expected.usage[...].tolist()
    assert_close(nnx.state(got), nnx.state(expected))


class Normalized(nn.Module):
    @nn.compact
    def __call__(self, x):
        for _ in range(2):
            x = jnp.tanh(nn.BatchNorm(use_running_average=False)(nn.Dense(N)(x)))
        return jnp.square(x).sum(-1)


@pytest.mark.medium
def test_batch_statistics_stay_within_a_part_of_an_exact_masked_mean():
    batch = {"x": np.asarray(embed(PARAMS, BATCH)), "mask": BATCH["mask"]}
    variables = Normalized().init(jax.random.key(0), batch["x"])
    apply = partial(Normalized().apply, mutable=["batch_stats"])

    def loss_fn(variables, batch):
        losses, updates = apply(variables, batch["x"])
        return losses.mean(where=batch["mask"] > 0), updates

    def by_parts(params):
        losses, updates = jax.vmap(apply, (None, 0))(
            variables | params, batch["x"].reshape(4, 4, N, N)
        )
        return losses.reshape(16, N).mean(where=batch["mask"] > 0), updates

    change, _ = take_step(loss_fn, batch, params=variables, mutable="batch_stats", **BOTH)
    gradient, updates = jax.grad(by_parts, has_aux=True)({"params": variables["params"]})
    assert_close(change["params"], gradient)
    statistics = jax.tree.map(np.subtract, variables["batch_stats"], change["batch_stats"])
    assert_close(statistics, jax.tree.map(lambda x: x.mean(0), updates))


def with_types(params, batch):
    states = params["table"].at[batch["tokens"]].get(out_sharding=P("data", None, "model"))
    logits = jnp.einsum("btd,dv->btv", jnp.tanh(states), params["head"], out_sharding=P("data"))
    losses = -(jax.nn.log_softmax(logits) * jax.nn.one_hot(batch["labels"], N)).sum(-1)
    weights = batch["mask"] / batch["mask"].sum()
    usage = jnp.square(states.mean((0, 1))).sum()
    return (losses * weights).sum() + usage, {"worst": losses.max()}


def with_map(params, batch, check_vma):
    @jax.shard_map(in_specs=(P(), P("data")), out_specs=P(), check_vma=check_vma)
    def compute(params, batch):
        total, count = lax.psum(add_chunk(params, (0.0, 0.0), batch), "data")
        return total / count

    return compute(jax.tree.map(lambda x: jax.reshard(x, P()), params), batch), {}


@pytest.mark.medium
@pytest.mark.parametrize("options", [{"accumulate": 2}, BOTH], ids=["microbatches", "workers"])
@pytest.mark.parametrize(
    ("loss_fn", "axis_type"),
    [
        (with_types, AxisType.Explicit),
        (partial(with_map, check_vma=True), AxisType.Explicit),
        (partial(with_map, check_vma=False), AxisType.Auto),
    ],
    ids=["types", "map", "unchecked map"],
)
def test_a_loss_that_names_its_mesh_is_exact(loss_fn, axis_type, options):
    mesh = jax.make_mesh((2, 2), ("data", "model"), (axis_type,) * 2, devices=jax.devices()[:4])
    with jax.set_mesh(mesh):
        params = jax.device_put(PARAMS, NamedSharding(mesh, P(None, "model")))
        batch = jax.device_put(BATCH, NamedSharding(mesh, P("data")))
        (loss, aux), expected = jax.jit(jax.value_and_grad(loss_fn, has_aux=True))(params, batch)
        gradient, metrics = take_step(loss_fn, batch, params=params, mesh=mesh, **options)
    assert_close((gradient, metrics), (expected, aux | {"loss": loss}))


@pytest.mark.medium
def test_microbatches_are_exact_under_an_optimizer_that_needs_explicit_axes():
    def negate(x):
        return -jnp.einsum("ab,bc->ac", x, jnp.eye(N), out_sharding=P(None, "model"))

    algorithm = jd.all_reduce(optax.stateless(lambda grads, _: jax.tree.map(negate, grads)))
    mesh = jax.make_mesh((2, 2), ("data", "model"), devices=jax.devices()[:4])
    with jax.set_mesh(mesh):
        params, batch = jax.device_put((PARAMS, BATCH), (P(None, "model"), P("data")))
        expected, _ = jax.jit(jax.grad(with_types, has_aux=True))(params, batch)
        options = {"params": params, "algorithm": algorithm, "mesh": mesh, "accumulate": 2}
        assert_close(take_step(with_types, batch, **options)[0], expected)


@pytest.mark.medium
def test_a_cross_entropy_that_chooses_its_tiles_by_the_batch_is_exact():
    def loss_fn(params, batch):
        words = jnp.tile(params["head"], (128, 1)) * jnp.linspace(0, 1, 512)[:, None]
        losses = tiled_cross_entropy(
            embed(params, batch), words, batch["labels"], tile_size=512 * 16
        )
        return losses.mean(where=batch["mask"] > 0)

    assert_exact(loss_fn, accumulate=4)


@pytest.mark.medium
@pytest.mark.optimized
@pytest.mark.parametrize("options", [{"accumulate": 4}, {"worker_axis": "data"}])
def test_a_masked_mean_costs_at_most_a_hundredth_more(options):
    model = jd.models.GPT(vocabulary=512, width=64, layers=2, heads=2, context=32)
    tokens = jax.ShapeDtypeStruct((8, 32), jnp.int32)
    params = jax.eval_shape(model.init, jax.random.key(0), tokens)

    def loss_fn(params, tokens):
        losses = optax.softmax_cross_entropy_with_integer_labels(
            model.apply(params, tokens), tokens
        )
        return (losses * (tokens > 0)).sum() / (tokens > 0).sum()

    def measure(allow):
        algorithm = jd.all_reduce(optax.sgd(1.0))
        trainer = jd.execute(algorithm, loss_fn, mesh=make_mesh(), allow=allow, **options)
        compiled = trainer.lower(params, tokens).compile()
        return compiled.cost_analysis()["flops"], compiled.memory_analysis().temp_size_in_bytes

    np.testing.assert_array_less(measure(()), 1.01 * np.array(measure("split_batch")))


def test_a_plain_mean_keeps_its_program():
    def lower(allow):
        def loss_fn(params, batch):
            return errors(params, batch).mean() + penalty(params), {
                "reward": batch["reward"].mean()
            }

        algorithm = jd.all_reduce(optax.sgd(1.0))
        trainer = jd.execute(algorithm, loss_fn, mesh=make_mesh(), allow=allow, **BOTH)
        return trainer.lower(PARAMS, BATCH).as_text()

    assert lower(()) == lower("split_batch")


@pytest.mark.medium
def test_a_print_is_not_repeated_by_the_passes():
    counts = []

    def loss_fn(params, batch):
        jax.jit(lambda x: jax.debug.callback(counts.append, x))(batch["mask"].sum())
        return jnp.sqrt(ignore_index(params, batch))

    take_step(loss_fn, accumulate=2)
    jax.effects_barrier()
    assert sorted(counts) == sorted(BATCH["mask"].reshape(2, -1).sum(1))


@pytest.mark.medium
def test_a_metric_that_costs_a_forward_pass_is_exact_and_says_so():
    def loss_fn(params, batch):
        return errors(params, batch).mean(), {"spread": errors(params, batch).std()}

    with pytest.warns(UserWarning, match="runs the model once more; return jd.metrics.Mean"):
        assert_exact(loss_fn, **BOTH)
