"""The config of MuLoCo gives Muon the matrices of each layer, and nothing else."""

import runpy

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from support.source_tree import ROOT

import jaxdist as jd


@pytest.mark.medium
def test_muon_gets_each_matrix_of_each_layer_and_no_other_leaf():
    config = runpy.run_path(str(ROOT / "configs" / "gpt_muloco.py"))
    model = jd.models.GPT(vocabulary=11, context=5, layers=2, heads=4, width=24, tied=False)
    params = jax.eval_shape(model.init, jax.random.key(0), jnp.zeros((1, 5), int))["params"]
    matrices = []
    for leaf, axes in zip(
        jax.tree.leaves(params),
        jax.tree.structure(params).flatten_up_to(config["dimension_numbers"](params)),
        strict=True,
    ):
        if axes is not None:
            rows, columns = (np.take(leaf.shape, side).prod() for side in axes)
            matrices.append((leaf.size // (rows * columns), rows, columns))
    assert sorted(matrices) == [(2, 24, 24), (2, 24, 96), (2, 96, 24), (6, 24, 24)]
