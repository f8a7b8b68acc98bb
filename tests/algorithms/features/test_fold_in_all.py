"""The keys of a model are folded together, with the same bits as one by one."""

import jax
import numpy as np
import optax
from flax import nnx

import jaxdist as jd
from jaxdist.algorithms.features.partition import fold_in_all
from jaxdist.utils.keys import folded


def test_keys_of_any_shape_and_generator_get_the_bits_of_fold_in():
    key = jax.random.key
    keys = {7: key(0), 2: jax.random.split(key(1), 3), 5: key(2), 3: key(3, impl="rbg")}
    new = jax.jit(lambda number: [*fold_in_all(keys, number).values()])(np.uint32(9))
    for x, old in zip(new, keys.values(), strict=True):
        np.testing.assert_array_equal(*map(jax.random.key_data, (x, folded(old, np.uint32(9)))))


def test_a_dropout_layer_adds_only_its_own_fold_in_to_the_step():
    def calls(layers):
        model = nnx.Sequential(
            nnx.Linear(2, 2, rngs=nnx.Rngs(0)),
            *(nnx.Dropout(0.5, rngs=nnx.Rngs(i)) for i in range(layers)),
        )
        trainer = jd.execute(
            jd.all_reduce(optax.sgd(0.1)), lambda model, x, key: (model(x).sum(), {}), workers=1
        )
        text = trainer.lower(model, np.ones((1, 2), np.float32)).as_text()
        return text.count("call @_threefry_fold_in")

    assert calls(4) - calls(2) == 2
