"""The defaults and the optimizers of configs/language_model.py."""

import jax
import numpy as np
import pytest
from source_tree import ROOT

import jaxdist as jd
from jaxdist.run.config import config_module

CONFIG = config_module.load(ROOT / "configs" / "language_model.py")


@pytest.mark.parametrize(
    ("method", "situation", "expected"),
    [
        (None, {}, ("diloco", "muon", 4, "sign")),
        (None, {"workers": 1}, ("all_reduce", "muon", 20, "none")),
        (None, {"is_new": False}, ("all_reduce", "adamw", 20, "none")),
        (None, {"has_sites": True}, ("diloco", "muon", 20, "none")),
        ("diloco", {"is_new": False}, ("diloco", "adamw", 20, "none")),
        ("zero", {}, ("zero", "adamw", 20, "none")),
    ],
)
def test_the_recipe_is_the_default_only_for_pre_training_on_one_site(method, situation, expected):
    situation = {"is_new": True, "has_sites": False, "workers": 2} | situation
    assert CONFIG.recipe(method, None, None, None, **situation) == expected


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"method": "gossip", "compress": "int4"}, "--compress is for DiLoCo, not gossip"),
        ({"method": "zero", "inner": "muon"}, "--inner adamw"),
        ({"model": "any", "lora": 4, "inner": "muon"}, "does not train LoRA"),
        ({"warmup": 100.0}, "a share of the steps"),
        ({"momentum": 1.0}, "--momentum 1.0: expected at least 0"),
        ({"outer_momentum": -1.0}, "--outer-momentum -1.0: expected at least 0"),
        ({"outer_rate": float("nan")}, "--outer-rate nan: expected a positive"),
        ({"workers": 1, "period": 8}, "--period is for DiLoCo, not all_reduce"),
        ({"method": "gossip", "outer_rate": 1.0}, "--outer-rate is for DiLoCo"),
        ({"method": "zero", "outer_momentum": 0.9}, "--outer-momentum is for DiLoCo"),
        ({"fragments": 4}, "--fragments is for streaming DiLoCo"),
        ({"method": "streaming_diloco", "period": 1}, "write --period 2"),
    ],
)
def test_options_that_would_be_ignored_or_wrong_are_rejected(options, message):
    with pytest.raises(jd.Refused, match=message):
        CONFIG.experiment(**options)


@pytest.mark.medium
@pytest.mark.usefixtures("standard_promotion")
def test_muon_orthogonalizes_the_matrix_of_each_layer_and_leaves_the_rest_to_adam():
    shapes = {"query": (2, 12, 2, 4), "attention_out": (2, 2, 4, 12)}
    rng = np.random.default_rng(0)
    grads = {
        "blocks": {name: {"kernel": rng.normal(size=x).astype("f")} for name, x in shapes.items()},
        "head": {"kernel": rng.normal(size=(12, 5)).astype("f")},
    }
    params, optimizer = jax.tree.map(np.zeros_like, grads), CONFIG.optimizer("muon", 1.0, 0.9)
    updates = jax.jit(lambda: optimizer.update(grads, optimizer.init(params), params)[0])()
    for name, shape in (("query", (2, 12, 8)), ("attention_out", (2, 8, 12))):
        gradient, update = (
            np.reshape(x["blocks"][name]["kernel"], shape) for x in (grads, updates)
        )
        u, _, vt = np.linalg.svd(np.float64(gradient), full_matrices=False)
        # The update has the singular vectors of the gradient, and Newton-Schulz brings its values near 1.
        values = u.mT @ update @ vt.mT / (-0.2 * np.sqrt(12))
        diagonals = np.diagonal(values, axis1=1, axis2=2)
        np.testing.assert_allclose(values, diagonals[..., None] * np.eye(8), atol=1e-4)
        assert 0.65 < diagonals.min() <= diagonals.max() < 1.25
    sizes = np.asarray(updates["head"]["kernel"]) / -np.sign(grads["head"]["kernel"])
    assert sizes.min() == pytest.approx(sizes.max(), rel=1e-4)
