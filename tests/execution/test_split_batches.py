"""A loss that combines its examples is exact in parts, or is rejected at the user's line."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax import lax
from stand_ins import combining_losses
from stand_ins.combining_losses import (
    AFTER_THE_MODEL,
    BEFORE_THE_MODEL,
    INSIDE_THE_MODEL,
    SEPARATE,
    along_time,
    classify,
    clip,
    cox,
    cross_entropy,
    dropout,
    encode,
    grpo,
    halves,
    siglip,
    with_capacity,
)
from stand_ins.split_losses import (
    BATCH,
    PARAMS,
    N,
    assert_close,
    assert_exact,
    embed,
    errors,
    find_plan,
    make_mesh,
    masked,
    take_step,
)

import jaxdist as jd
from jaxdist.jaxprs.jaxpr_flops import flops
from jaxdist.jaxprs.traversal import walk_equations

pytestmark = pytest.mark.usefixtures("standard_promotion")
ALL_REDUCE = jd.all_reduce(optax.sgd(0.1))
BOTH = {"worker_axis": "data", "accumulate": 2}
KEEP = "mixing_in_parts"


@pytest.fixture(autouse=True)
def rank_promotion():
    with jax.numpy_rank_promotion("allow"):
        yield


def mark_slow(names, but):
    return [
        pytest.param(x, marks=pytest.mark.medium if x in but else pytest.mark.slow) for x in names
    ]


LOSSES = AFTER_THE_MODEL | BEFORE_THE_MODEL | SEPARATE


@pytest.mark.parametrize(
    "name", mark_slow(LOSSES, ["CLIP", "Cox", "GRPO", "mixup", "concatenated pairs"])
)
def test_a_loss_that_combines_examples_is_exact(name):
    assert_exact(LOSSES[name], **BOTH)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["CLIP", "SimCLR", "ranking", "GRPO", "mixup", "cutmix", "neighbors"]
)
@pytest.mark.parametrize(
    "options",
    [
        {"accumulate": 16},
        {"workers": 4},
        {"workers": 2, "accumulate": 2, "reproducible": True},
        {"worker_axis": "data", "algorithm": jd.sharded_all_reduce(optax.sgd(1.0))},
    ],
    ids=["single examples", "workers", "reproducible", "ZeRO"],
)
def test_it_is_exact_however_the_batch_is_split(name, options):
    assert_exact(LOSSES[name], **options)


@pytest.mark.medium
def test_a_contrastive_loss_is_exact_for_workers_that_share_a_device():
    mesh = jd.make_mesh((2,), ("worker",), devices=jax.devices()[:2])
    assert_exact(clip, workers=4, mesh=mesh)


@pytest.mark.parametrize("name", mark_slow(AFTER_THE_MODEL, AFTER_THE_MODEL))
def test_a_combination_after_the_model_costs_one_forward_pass(name):
    plan = find_plan(AFTER_THE_MODEL[name], accumulate=4)
    assert sum(x.runs_model for x in plan.passes) + plan.adjoint_passes == 1


@pytest.mark.parametrize("name", mark_slow(BEFORE_THE_MODEL, BEFORE_THE_MODEL))
def test_a_combination_without_weights_costs_no_forward_pass(name):
    plan = find_plan(BEFORE_THE_MODEL[name], accumulate=4)
    assert not any(x.runs_model for x in plan.passes)


@pytest.mark.parametrize("name", SEPARATE)
def test_a_mean_over_separate_examples_needs_no_plan(name):
    assert find_plan(SEPARATE[name], accumulate=4) is None


@pytest.mark.parametrize("name", mark_slow(INSIDE_THE_MODEL, ["manifold mixup"]))
def test_one_combination_inside_of_the_model_is_exact_and_names_its_cost(name):
    with pytest.warns(
        UserWarning, match=rf"combining_losses.py:\d+ .* 2 more passes; .* allow='{KEEP}'"
    ):
        assert_exact(INSIDE_THE_MODEL[name], **BOTH)


@pytest.mark.medium
@pytest.mark.parametrize("dtype", [jnp.bfloat16, pytest.param(jnp.float16, marks=pytest.mark.slow)])
def test_a_contrastive_loss_is_exact_in_16_bits(dtype):
    def loss_fn(params, batch):
        return 1e-4 * siglip(params, batch)

    gradient, metrics = take_step(
        loss_fn, compute_dtype=dtype, algorithm=jd.all_reduce(optax.sgd(1e4)), **BOTH
    )
    loss, expected = jax.value_and_grad(siglip)(PARAMS, BATCH)
    assert_close(
        (gradient, 1e4 * metrics["loss"]), (expected, loss), 4 * float(jnp.finfo(dtype).eps)
    )


@pytest.mark.medium
def test_a_model_sees_only_a_part_of_a_group_and_keeps_its_custom_derivatives():
    double_slope = jax.custom_vjp(jnp.sin)
    double_slope.defvjp(lambda x: (jnp.sin(x), x), lambda x, slope: (2 * slope * jnp.cos(x),))

    def loss_fn(params, batch):
        loss, aux = grpo(params, batch)
        states = jax.nn.relu(0 * embed(params, batch) + params["head"] - PARAMS["head"])
        return (
            loss
            + (double_slope(encode(params, batch)).sum(1) * aux["gains"]).mean()
            + states.mean()
        )

    assert_exact(loss_fn, accumulate=8)
    part = find_plan(grpo, accumulate=8).programs._part.program
    assert {
        x.aval.shape[0] for y in walk_equations(part) for x in y.outvars if x.aval.ndim == 3
    } == {2}


@pytest.mark.medium
def test_both_passes_have_the_same_dropout():
    def contrast(params, batch, masks):
        states = encode(params, batch) * masks
        return jax.nn.logsumexp(0.1 * states @ states.T, 1).mean()

    def loss_fn(params, batch, key):
        masks = dropout(key, jnp.ones((len(batch["mask"]), N)))
        return contrast(params, batch, masks), {"masks": masks}

    gradient, metrics = take_step(loss_fn, **BOTH)
    assert len(np.unique(metrics["masks"].reshape(4, -1), axis=0)) == 4
    assert_close(gradient, jax.grad(contrast)(PARAMS, BATCH, metrics["masks"]))


@pytest.mark.medium
@pytest.mark.optimized
def test_eight_microbatches_of_clip_need_a_quarter_of_the_memory_and_one_more_forward_pass():
    params = {name: jax.ShapeDtypeStruct((4, 64, 64), jnp.float32) for name in ("image", "text")}
    batch = {name: jax.ShapeDtypeStruct((64, 128, 64), jnp.float32) for name in params}

    def layer(x, weights):
        return x + jnp.tanh(x @ weights), None

    def loss_fn(params, batch):
        def embed_all(name):
            return lax.scan(layer, batch[name], params[name])[0].mean(1)

        logits = embed_all("image") @ embed_all("text").T
        return cross_entropy(logits, jnp.arange(len(logits))).mean()

    def measure(accumulate):
        trainer = jd.execute(ALL_REDUCE, loss_fn, mesh=make_mesh(1), accumulate=accumulate)
        memory = trainer.lower(params, batch).compile().memory_analysis().temp_size_in_bytes
        return memory, flops(
            trainer.programs.step.trace(trainer.abstract_state(params), batch).jaxpr
        )

    (memory, products), (whole_memory, whole_products) = measure(8), measure(1)
    assert memory <= whole_memory / 4
    assert products <= 1.34 * whole_products


@pytest.mark.medium
def test_a_line_search_sees_a_contrastive_loss_of_the_whole_batch():
    search = partial(take_step, siglip, algorithm=jd.all_reduce(optax.lbfgs()))
    assert_close(search(**BOTH)[0], search()[0], 1e-4)


@pytest.mark.medium
def test_a_metric_of_the_rows_is_exact_and_costs_no_pass():
    def loss_fn(params, batch):
        losses = errors(params, batch)
        return masked(params, batch), {"tail": jnp.quantile(losses, 0.9), "flat": losses.T.ravel()}

    assert_exact(loss_fn, **BOTH)
    assert not any(x.runs_model for x in find_plan(loss_fn, **BOTH).passes)


@pytest.mark.medium
def test_declared_metrics_of_a_contrastive_loss_are_those_of_the_whole_batch():
    def loss_fn(params, batch):
        loss, aux = clip(params, batch)
        ranks = (aux["logits"] > jnp.diag(aux["logits"])[:, None]).sum(1)
        kinds = {"Sum": ranks.sum(), "Max": ranks.max(), "Mean": ranks.mean(), "Rows": ranks}
        return loss, {name: getattr(jd.metrics, name)(x) for name, x in kinds.items()}

    _, metrics = take_step(loss_fn, **BOTH)
    for name, expected in loss_fn(PARAMS, BATCH)[1].items():
        np.testing.assert_allclose(metrics[name], expected.value, 1e-6, err_msg=name)


@pytest.mark.medium
def test_a_replay_has_its_share_of_a_contrastive_gradient():
    trainer = jd.execute(ALL_REDUCE, clip, mesh=make_mesh(), **BOTH)
    replays = [trainer.replay(trainer.init(PARAMS), BATCH, worker=i) for i in range(2)]
    mean = jax.tree.map(lambda x, y: (x + y) / 2, *[x.gradient for x in replays])
    assert_close(mean, jax.grad(clip, has_aux=True)(PARAMS, BATCH)[0])


def find_line(text):
    with open(combining_losses.__file__) as file:
        return next(number for number, line in enumerate(file, 1) if text in line)


@pytest.mark.parametrize(
    ("loss_fn", "code"), [(along_time, "x[0] * 0"), (with_capacity, "cumsum(0)")]
)
def test_a_model_that_mixes_its_examples_is_rejected_at_the_users_line(loss_fn, code):
    def with_metric(params, batch):
        return loss_fn(params, batch), {"a metric": along_time(params, batch) ** 2}

    with pytest.raises(jd.Refused, match=f"combining_losses.py:{find_line(code)} ") as caught:
        find_plan(with_metric, **BOTH)
    message = str(caught.value)
    assert "with worker_axis='data' and accumulate=2 the batch has 4 parts" in message
    assert message.endswith(f"allow='{KEEP}'")
    assert "aux[" not in message


@pytest.mark.medium
def test_the_advice_keeps_the_capacity_in_its_part_and_the_rest_exact():
    def loss_fn(params, batch, *, parts=1):
        return with_capacity(params, batch, parts=parts) + siglip(params, batch)

    gradient, _ = take_step(loss_fn, allow=KEEP, **BOTH)
    assert_close(gradient, jax.grad(partial(loss_fn, parts=4))(PARAMS, BATCH))
    assert find_plan(along_time, {"tokens": BATCH["tokens"]}, accumulate=2, batch_axes=1) is None


def test_a_rejection_repeats_also_inside_the_users_jit():
    trainer = jd.execute(ALL_REDUCE, along_time, mesh=make_mesh(1), accumulate=2)
    state = trainer.init(PARAMS)
    for step in (trainer.step, jax.jit(trainer.step)):
        with pytest.raises(jd.Refused, match="combines different examples"):
            step(state, BATCH)
    np.testing.assert_array_equal(trainer.readout(state)["head"], PARAMS["head"])


def test_a_metric_that_mixes_inside_of_a_model_is_rejected_unless_it_is_declared():
    def report(declare):
        return lambda p, b: (masked(p, b), {"drift": declare(along_time(p, b))})

    with pytest.raises(
        jd.Refused, match=r"aux\['drift'\], .*combining_losses.py.* jd.metrics.Mean"
    ):
        find_plan(report(lambda x: x), accumulate=2)
    find_plan(report(jd.metrics.Mean), accumulate=2)


def test_a_loss_that_takes_only_the_size_of_a_part_is_rejected():
    def loss_fn(params, batch):
        return masked(params, batch | {"mask": batch["mask"] + jnp.zeros((4, N))})

    with pytest.raises(
        jd.Refused, match=r"fails for the whole batch at .*test_split_batches.py:\d+ "
    ):
        find_plan(loss_fn, accumulate=4)
    assert find_plan(loss_fn, accumulate=4, allow="split_batch") is None


@pytest.mark.parametrize(
    "options",
    [
        {"accumulate": 4, "allow": "split_batch"},
        {"workers": 4, "algorithm": jd.local_sgd(optax.sgd(1.0), period=2)},
    ],
)
def test_a_group_that_no_loss_sees_whole_is_rejected(options):
    with pytest.raises(jd.Refused, match="part of size 4 at .*combining_losses.py.*cannot reshape"):
        take_step(grpo, **options)


def test_a_model_that_takes_whole_groups_is_rejected_with_microbatches_that_work():
    def loss_fn(params, batch):
        return lax.map(partial(classify, params), batch["mask"].reshape(-1, 4, N)).mean()

    with pytest.raises(jd.Refused, match="part of size 2 .*; write accumulate=4$"):
        find_plan(loss_fn, accumulate=8)
    assert find_plan(loss_fn, accumulate=4) is None


@pytest.mark.parametrize("limit", ["comparison", "buffer", "slice"])
def test_experts_that_sort_their_tokens_have_no_capacity_for_each_part(limit):
    def layer(params, x):
        experts = (x @ params["table"]).argmax(1)
        order = jnp.argsort(experts)
        sizes = jnp.bincount(experts, length=N)
        places = jnp.arange(len(x)) - (sizes.cumsum() - sizes)[experts[order]]
        rows = x[order]
        if limit == "comparison":
            rows *= (places < len(x) // N)[:, None]
        elif limit == "buffer":
            rows = (
                jnp.zeros((N, len(x) // N, N)).at[experts[order], places].set(rows).reshape(-1, N)
            )
        else:
            rows += jnp.tile(lax.dynamic_slice_in_dim(rows, sizes[0], len(x) // N), (N, 1))
        return x + (rows @ params["head"])[jnp.argsort(order)], None

    def loss_fn(params, batch):
        x = embed(params, batch).reshape(-1, N)
        return lax.scan(lambda x, _: layer(params, x), x, length=2)[0].mean()

    with pytest.raises(jd.Refused, match="combines different examples"):
        find_plan(loss_fn, accumulate=2)
    assert find_plan(loss_fn, accumulate=2, allow=KEEP) is None


def test_rows_of_workers_that_may_drop_out_are_not_combined():
    algorithm = jd.faulty(ALL_REDUCE, jd.faults.workers_lost([0]))
    with pytest.raises(jd.Refused, match=f"may drop out.*allow='{KEEP}'"):
        take_step(clip, algorithm=algorithm, worker_axis="data")


@pytest.mark.medium
@pytest.mark.parametrize("accumulate", [1, 2])
def test_the_order_of_examples_is_ambiguous_if_each_worker_has_its_own_batch(accumulate):
    with pytest.raises(jd.Refused, match="those of one worker or of all; .*worker_axis="):
        take_step(halves, workers=2, accumulate=accumulate)
    gradient, _ = take_step(halves, workers=2, accumulate=accumulate, allow=KEEP)
    batches = jd.data.shard_batch(BATCH, 2)
    assert_close(
        gradient, jax.grad(lambda p: jax.vmap(halves, (None, 0))(p, batches).mean())(PARAMS)
    )


@pytest.mark.medium
def test_a_worker_with_a_single_example_may_index_it():
    gradient, _ = take_step(AFTER_THE_MODEL["first example"], workers=16)
    assert_close(gradient, jax.grad(lambda params: errors(params, BATCH).mean())(PARAMS))


@pytest.mark.medium
def test_a_batch_of_graphs_is_not_cut():
    def loss_fn(params, graph):
        messages = (graph["nodes"] @ params["head"])[graph["senders"]]
        return jnp.square(
            jax.ops.segment_sum(messages, graph["receivers"], len(graph["nodes"]))
        ).mean()

    senders, receivers = np.random.default_rng(0).integers(8, size=(2, 2, 6), dtype=np.int32)
    graphs = {"nodes": BATCH["mask"].reshape(2, 8, N), "senders": senders, "receivers": receivers}
    trainer = jd.execute(ALL_REDUCE, loss_fn, workers=2)
    _, metrics = trainer.step(trainer.init(PARAMS), graphs)
    np.testing.assert_allclose(
        metrics["loss"], jax.vmap(loss_fn, (None, 0))(PARAMS, graphs).mean(), 1e-6
    )


TWO_LENGTHS = {
    "x": BATCH["mask"][:4],
    "y": BATCH["labels"][:4, 0],
    "others": BATCH["mask"][4:] - 0.5,
}


def with_unlabeled(params, batch):
    logits = classify(params, jnp.concatenate([batch["x"], batch["others"]]))
    labeled, others = jnp.split(logits, [len(batch["x"])])
    is_sure = jax.nn.softmax(others).max(1) > 0.4
    return cross_entropy(labeled, batch["y"]).mean() + cross_entropy(others, others.argmax(1)).mean(
        where=is_sure
    )


@pytest.mark.medium
def test_labeled_and_unlabeled_examples_are_exact():
    assert_exact(with_unlabeled, TWO_LENGTHS, **BOTH)


@pytest.mark.medium
def test_an_unmarked_table_in_the_batch_is_exact_or_rejected():
    batch = BATCH | {"weights": np.float32([1, 2, 3, 4])}

    def loss_fn(params, batch):
        return jnp.average(errors(params, batch), weights=batch["weights"][batch["labels"]])

    assert_exact(loss_fn, batch, **BOTH)
    with pytest.raises(jd.Refused, match="different numbers of examples.*batch_axes"):
        take_step(
            loss_fn, batch, worker_axis="data", algorithm=jd.local_sgd(optax.sgd(1.0), period=2)
        )


def test_shard_batch_takes_two_lengths_that_are_declared():
    with pytest.raises(jd.Refused, match="name each with 0"):
        jd.data.shard_batch(TWO_LENGTHS, 2)
    shards = jd.data.shard_batch(TWO_LENGTHS, 2, batch_axes=dict.fromkeys(TWO_LENGTHS, 0))
    np.testing.assert_array_equal(shards["others"][1], TWO_LENGTHS["others"][6:])


@pytest.mark.medium
@pytest.mark.parametrize(
    "options",
    [
        BOTH,
        {"workers": 4, "algorithm": jd.local_sgd(optax.sgd(1.0), period=2)},
        pytest.param({"workers": 4}, marks=pytest.mark.slow),
        pytest.param({"accumulate": 4, "allow": "split_batch"}, marks=pytest.mark.slow),
    ],
)
def test_each_part_draws_other_numbers_from_the_key_of_the_step(options):
    def loss_fn(params, batch, step):
        noise = jax.random.normal(jax.random.fold_in(jax.random.key(0), step), batch["mask"].shape)
        return (errors(params, batch) * noise).mean(), {"noise": noise}

    gradient, metrics = take_step(loss_fn, **options)
    assert len(np.unique(metrics["noise"])) == BATCH["mask"].size
    assert_close(gradient, jax.grad(lambda p: (errors(p, BATCH) * metrics["noise"]).mean())(PARAMS))


def with_prototypes(params, batch):
    states, members = embed(params, batch).sum(1), jax.nn.one_hot(batch["labels"][:, 0], N)
    centers = members.T @ states / (1 + members.sum(0)[:, None])
    distances = jnp.square((states[:, None] - centers) @ params["head"]).sum(-1)
    return cross_entropy(-0.1 * distances, batch["labels"][:, 0]).mean()


def barlow_twins(params, batch):
    first, second = (encode(params, {"tokens": batch[name]}) for name in ("tokens", "labels"))
    first, second = ((x - x.mean(0)) / x.std(0) for x in (first, second))
    probe = cross_entropy(lax.stop_gradient(first) @ params["head"], batch["labels"][:, 0]).mean()
    return jnp.square(first.T @ second / len(first) - jnp.eye(N)).sum() + probe


@pytest.mark.parametrize(
    "loss_fn",
    [
        pytest.param(with_prototypes, marks=pytest.mark.medium),
        pytest.param(barlow_twins, marks=pytest.mark.medium),
    ],
)
def test_sums_that_are_no_batch_normalization_are_exact(loss_fn):
    assert_exact(loss_fn, **BOTH)


def normalize_like_keras(x):
    mean, variance = x.mean(0), jnp.square(x).mean(0) - jnp.square(x.mean(0))
    scale = lax.rsqrt(variance + 1e-3)
    return x * scale + (0.5 - mean * scale)


def normalize_in_vmap(x):
    centered = x - lax.pmean(x, "examples")
    return centered / jnp.sqrt(lax.pmean(centered * jnp.conj(centered), "examples") + 1e-3)


@pytest.mark.parametrize(
    "normalize",
    [
        normalize_like_keras,
        jax.vmap(normalize_in_vmap, axis_name="examples"),
        lambda x: jax.nn.standardize(x, 0),
        lambda x: (x - x.mean(0)) / x.std(0),
    ],
)
def test_batch_normalization_stays_in_its_part_in_any_spelling(normalize):
    def loss_fn(params, batch):
        return jnp.square(normalize(encode(params, batch)) @ params["head"]).mean()

    assert find_plan(loss_fn, accumulate=2) is None


def test_the_variance_of_normalized_features_is_no_batch_statistic():
    def loss_fn(params, batch):
        features = jax.nn.standardize(encode(params, batch), 0)
        return jnp.square(features @ params["head"]).mean(), {"spread": (2 * features).var()}

    with pytest.warns(UserWarning, match="runs the model once more"):
        assert [*find_plan(loss_fn, accumulate=2).outline.from_totals] == [1]


class Encoder(nnx.Module):
    def __init__(self):
        rngs = nnx.Rngs(0)
        self.first = nnx.Linear(N, N, rngs=rngs)
        self.norm = nnx.BatchNorm(N, rngs=rngs)
        self.center = nnx.BatchStat(jnp.zeros(N))
        self.queue = nnx.BatchStat(jnp.zeros((24, N)))


FEATURES = np.random.default_rng(1).normal(size=(16, N)).astype(np.float32)


def test_batch_normalization_of_a_single_example_is_rejected():
    trainer = jd.execute(
        ALL_REDUCE, lambda model, x: model.norm(model.first(x)).mean(), accumulate=16
    )
    with pytest.raises(
        jd.Refused, match=r"test_split_batches.py:\d+ .* 16 parts of a single example"
    ):
        trainer.check(trainer.abstract_state(Encoder()), FEATURES)


@pytest.mark.medium
def test_each_worker_has_the_running_mean_and_the_queue_of_the_whole_batch():
    def loss_fn(model, x):
        states = model.first(x)
        loss = jnp.square(states - model.center[...]).mean()
        model.center[...] = 0.9 * model.center[...] + 0.1 * states.mean(0)
        model.queue[...] = jnp.concatenate([states, model.queue[...]])[:24]
        return loss

    trainer = jd.execute(ALL_REDUCE, loss_fn, mesh=make_mesh(), **BOTH)
    models = trainer.evaluated_at(trainer.step(trainer.init(Encoder()), FEATURES)[0])
    expected = Encoder()
    loss_fn(expected, FEATURES)
    for worker in range(2):
        assert_close(
            (models.center[worker], models.queue[worker]),
            (expected.center[...], expected.queue[...]),
        )


@pytest.mark.medium
def test_a_private_client_combines_its_own_examples():
    algorithm = jd.federated(jd.privacy.clipped(optax.sgd(1.0), norm=1e3), local_steps=1)
    _, metrics = take_step(cox, algorithm=algorithm, workers=2, accumulate=2)
    assert_close(
        metrics["loss"],
        jax.vmap(cox, (None, 0))(jax.device_put(PARAMS), jd.data.shard_batch(BATCH, 2)).mean(),
    )
