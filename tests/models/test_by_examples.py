"""Under FSDP, activations are sharded by examples also if the model is mapped over single ones."""

import jax
import jax.numpy as jnp
import numpy as np

import jaxdist as jd
from jaxdist.models.decoder import by_examples


def test_mapped_examples_are_sharded_and_keep_both_modes_of_derivatives():
    def square(example):
        return by_examples(example[None])[0] ** 2

    mesh = jd.make_mesh((1, 4), ("worker", "fsdp"), devices=jax.devices()[:4])

    def run_in_worker(function):
        specs = {"in_specs": jax.P(), "out_specs": jax.P()}
        mapped = jax.shard_map(jax.vmap(function), mesh=mesh, axis_names={"worker"}, **specs)
        return jax.jit(mapped)(jnp.arange(4.0))

    assert run_in_worker(square).sharding.shard_shape((4,)) == (1,)
    for derive in (jax.grad, jax.jacfwd):
        np.testing.assert_array_equal(run_in_worker(derive(square)), [0, 2, 4, 6])
