"""A step warns of sums and rows that workers or microbatches would average, and of no mean."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion")
ALL_REDUCE = jd.all_reduce(optax.sgd(0.1))
LOCAL_SGD = jd.local_sgd(optax.sgd(0.1), period=4)
BATCH = {"x": np.ones((2, 6, 4), np.float32), "mask": np.ones((2, 6), np.float32)}


def check(
    reduce_errors,
    metric=lambda outputs: outputs.mean(),
    *,
    accumulate=2,
    algorithm=ALL_REDUCE,
    **options,
):
    def loss_fn(weights, batch, key):
        outputs = (batch["x"] / 255) @ weights
        return reduce_errors(outputs**2, batch["mask"]), {"metric": metric(outputs)}

    trainer = jd.execute(algorithm, loss_fn, workers=2, accumulate=accumulate, **options)
    trainer.check(trainer.abstract_state(jnp.ones((4, 5))), BATCH)


def take_mean(errors, mask):
    return errors.mean()


SUMS = {
    "plain": lambda errors, mask: errors.sum(),
    "doubled": lambda errors, mask: 2 * errors.sum(),
    "squared norm": lambda errors, mask: jnp.linalg.norm(errors) ** 2,
    "halved": lambda errors, mask: 0.5 * errors.mean(1).sum() + 1,
    "by a constant": lambda errors, mask: errors.sum() / 60,
    "a mean times the length": lambda errors, mask: errors.mean() * len(errors),
    "beside a mean": lambda errors, mask: errors.mean() + 1e-3 * jnp.abs(errors).sum(),
    "masked": lambda errors, mask: (errors.sum(1) * mask).sum(),
}
MEANS = {
    "plain": take_mean,
    "of sums": lambda errors, mask: errors.sum(1).mean(),
    "by the length": lambda errors, mask: errors.sum() * (1 / len(errors)),
    "of a data set": lambda errors, mask: errors.sum() * (60000 / len(errors)),
    "squared norm": lambda errors, mask: jnp.linalg.norm(errors) ** 2 / len(errors),
    "by the labels": lambda errors, mask: errors.sum() / jax.nn.one_hot(mask.astype(int), 5).sum(),
    "divided first": lambda errors, mask: (errors / errors.size).sum(),
    "weighted": lambda errors, mask: (errors.sum(1) * mask).mean(),
    "with a penalty": lambda errors, mask: errors.mean() + jnp.ones((6, 6)).sum(),
    "by a mask": lambda errors, mask: (errors.sum(1) * mask / jnp.clip(mask.sum(), 1)).sum(),
    "of norms": lambda errors, mask: jnp.sqrt(errors.sum(1)).mean(),
    "normalized": lambda errors, mask: (errors / jnp.sqrt(errors.var(0, keepdims=True) + 1)).mean(),
}


@pytest.mark.parametrize("reduce_errors", SUMS.values(), ids=SUMS)
def test_a_summed_loss_gets_a_warning_where_gradients_are_averaged(reduce_errors):
    with pytest.warns(jd.ResultWarning, match="workers=2 and accumulate=2 .* 4 times smaller"):
        check(reduce_errors)
    with pytest.warns(jd.ResultWarning, match="with accumulate=2 .* 2 times smaller"):
        check(reduce_errors, algorithm=LOCAL_SGD)
    compressed = jd.all_reduce(optax.sgd(0.1), compressor=jd.compress.int8())
    with pytest.warns(jd.ResultWarning, match="with workers=2 the batch has 2 parts"):
        check(reduce_errors, algorithm=compressed, accumulate=1)
    check(reduce_errors, algorithm=LOCAL_SGD, accumulate=1)


@pytest.mark.parametrize("reduce_errors", MEANS.values(), ids=MEANS)
@pytest.mark.parametrize("accumulate", [1, 2])
def test_a_mean_gets_no_warning(reduce_errors, accumulate):
    check(reduce_errors, accumulate=accumulate)


@pytest.mark.parametrize("reduce_errors", SUMS.values(), ids=SUMS)
def test_a_sum_is_found_in_microbatches_of_one_example(reduce_errors):
    with pytest.warns(jd.ResultWarning, match="12 times smaller"):
        check(
            lambda x, mask: reduce_errors(jax.nn.logsumexp(x, 1, keepdims=True), mask), accumulate=6
        )


@pytest.mark.parametrize("reduce_errors", MEANS.values(), ids=MEANS)
def test_a_mean_over_one_example_gets_no_warning(reduce_errors):
    check(reduce_errors, accumulate=6)


def check_penalty(add_penalty):
    def loss_fn(weights, batch):
        return add_penalty(((batch["x"] @ weights) ** 2).sum(1), (weights**2).sum())

    trainer = jd.execute(ALL_REDUCE, loss_fn, workers=2, accumulate=2)
    trainer.check(trainer.abstract_state(jnp.ones((4, 5))), BATCH)


@pytest.mark.parametrize(
    "add_penalty",
    [
        lambda errors, penalty: errors.mean() + penalty / len(errors),
        lambda errors, penalty: errors.mean() + 0.01 / (2 * len(errors)) * penalty,
        lambda errors, penalty: (errors.sum() + penalty) / len(errors),
    ],
)
def test_a_penalty_that_is_divided_by_the_batch_size_gets_a_warning(add_penalty):
    with pytest.warns(jd.ResultWarning, match="4 times stronger; divide by a constant"):
        check_penalty(add_penalty)


@pytest.mark.parametrize(
    "add_penalty",
    [
        lambda errors, penalty: errors.mean() + penalty / 60000,
        lambda errors, penalty: (errors.sum() + len(errors) * penalty) / len(errors),
        lambda errors, penalty: (errors.sum() + 1e-8) / len(errors) + penalty,
    ],
)
def test_a_penalty_of_a_fixed_strength_gets_no_warning(add_penalty):
    check_penalty(add_penalty)


def test_class_weights_in_the_batch_do_not_hide_a_sum():
    trainer = jd.execute(
        ALL_REDUCE, lambda w, batch: (batch["x"] @ w @ batch["weights"]).sum(), workers=2
    )
    batch = BATCH | {"weights": np.ones((2, 5), np.float32)}
    with pytest.warns(jd.ResultWarning, match="a sum over its examples as the loss"):
        trainer.check(trainer.abstract_state(jnp.ones((4, 5))), batch)


def test_a_batch_without_an_axis_of_examples_gets_no_warning():
    trainer = jd.execute(ALL_REDUCE, lambda w, target: ((w - target) ** 2).sum(), workers=2)
    trainer.check(trainer.abstract_state(jnp.ones(6)), np.ones((2, 6), np.float32))


@pytest.mark.parametrize("accumulate", [1, 2])
@pytest.mark.parametrize(
    ("metric", "kind"),
    [
        (lambda x: (x.argmax(1) == 0).sum(), jd.metrics.Sum),
        (lambda x: x.argmax(1), jd.metrics.Rows),
    ],
)
def test_a_count_and_predictions_get_a_warning_whose_fix_works(metric, kind, accumulate):
    with pytest.warns(jd.ResultWarning, match=rf"aux\['metric'\].*jd.metrics.{kind.__name__}"):
        check(take_mean, metric, algorithm=LOCAL_SGD, accumulate=accumulate)
    check(take_mean, lambda outputs: kind(metric(outputs)), accumulate=accumulate)
    check(take_mean, metric, accumulate=1, metrics="workers")


def test_batch_normalization_of_a_single_example_gets_a_warning():
    def check_norm(accumulate):
        trainer = jd.execute(
            jd.all_reduce(optax.sgd(0.1)),
            lambda model, batch, key: (model(batch["x"]).mean(), {}),
            workers=2,
            accumulate=accumulate,
        )
        trainer.check(trainer.abstract_state(nnx.BatchNorm(4, rngs=nnx.Rngs(0))), BATCH)

    check_norm(2)
    with pytest.warns(jd.ResultWarning, match="a single example, from which batch normalization"):
        check_norm(6)
