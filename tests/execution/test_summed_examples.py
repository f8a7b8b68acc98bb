"""Gradient accumulation warns of results that it would change, and of no mean."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion")
BATCH = {"x": np.ones((2, 6, 4), np.float32), "mask": np.ones((2, 6), np.float32)}


def check(reduce_errors, metric=lambda outputs: outputs.mean(), *, accumulate=2):
    def loss_fn(weights, batch, key):
        outputs = (batch["x"] / 255) @ weights
        return reduce_errors(outputs**2, batch["mask"]), {"metric": metric(outputs)}

    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), loss_fn, workers=2, accumulate=accumulate)
    trainer.check(trainer.abstract_state(jnp.ones((4, 5))), BATCH)


def take_mean(errors, mask):
    return errors.mean()


SUMS = {
    "plain": lambda errors, mask: errors.sum(),
    "halved": lambda errors, mask: 0.5 * errors.mean(1).sum() + 1,
    "masked": lambda errors, mask: (errors.sum(1) * mask).sum(),
}
MEANS = {
    "plain": take_mean,
    "of sums": lambda errors, mask: errors.sum(1).mean(),
    "by the length": lambda errors, mask: errors.sum() * (1 / len(errors)),
    "divided first": lambda errors, mask: (errors / errors.size).sum(),
    "weighted": lambda errors, mask: (errors.sum(1) * mask).mean(),
    "of norms": lambda errors, mask: jnp.sqrt(errors.sum(1)).mean(),
    "normalized": lambda errors, mask: (errors / jnp.sqrt(errors.var(0, keepdims=True) + 1)).mean(),
}
NONLINEAR = {
    "divides by a sum": lambda errors, mask: errors.sum() / jnp.maximum(mask.sum(), 1) + 1,
    "takes the sqrt": lambda errors, mask: jnp.sqrt(errors.mean()),
}


@pytest.mark.parametrize(("message", "reduce_errors"), NONLINEAR.items(), ids=NONLINEAR)
def test_a_masked_mean_and_a_root_mean_square_get_a_warning(message, reduce_errors):
    with pytest.warns(jd.ResultWarning, match=f"{message}.*mask_weights"):
        check(reduce_errors)


@pytest.mark.parametrize("reduce_errors", SUMS.values(), ids=SUMS)
def test_a_summed_loss_gets_a_warning_only_under_accumulation(reduce_errors):
    with pytest.warns(
        jd.ResultWarning, match="sum over its examples in the loss.* 2 times smaller"
    ):
        check(reduce_errors)
    check(reduce_errors, accumulate=1)


@pytest.mark.parametrize("reduce_errors", MEANS.values(), ids=MEANS)
def test_a_mean_gets_no_warning(reduce_errors):
    check(reduce_errors)


def test_a_count_and_the_outputs_of_all_examples_get_a_warning():
    with pytest.warns(jd.ResultWarning, match=r"sum over its examples in aux\['metric'\]"):
        check(take_mean, lambda outputs: (outputs.argmax(1) == 0).sum())
    with pytest.warns(jd.ResultWarning, match=r"a row for each example in aux\['metric'\]"):
        check(take_mean, lambda outputs: outputs)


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
