"""The image tasks train, evaluate, resume, export and predict with the models of every library."""

import os

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx
from PIL import Image

import jaxdist as jd

LABELS = np.arange(32, dtype=np.int32) % 2
NOISE = np.random.default_rng(0).integers(0, 50, (32, 4, 4, 3))
EXAMPLES = {"image": np.uint8(200 * LABELS[:, None, None, None] + NOISE), "label": LABELS}


class Normalized(nnx.Module):
    def __init__(self, rngs):
        self.norm = nnx.BatchNorm(3, momentum=0.5, rngs=rngs)
        self.dropout = nnx.Dropout(0.2, rngs=rngs)
        self.linear = nnx.Linear(3, 2, rngs=rngs)

    def __call__(self, x):
        return self.linear(self.dropout(self.norm(x)).mean((1, 2)))


class WithArguments(Normalized):
    def __call__(self, x, train, rngs):
        x = self.norm(x, use_running_average=not train)
        return self.linear(nnx.Dropout(0.2)(x, deterministic=not train, rngs=rngs).mean((1, 2)))


class Deterministic(nn.Module):
    @nn.compact
    def __call__(self, x, deterministic):
        x = nn.BatchNorm(deterministic, momentum=0.5)(x)
        return nn.Dense(2)(nn.Dropout(0.2)(x, deterministic).mean((1, 2)))


def make_equinox():
    eqx = pytest.importorskip("equinox")

    class Model(eqx.Module):
        layers: tuple

        def __init__(self, key):
            norm = eqx.nn.BatchNorm(3, "batch", momentum=0.5, mode="batch")
            self.layers = norm, eqx.nn.Dropout(0.2), eqx.nn.Linear(3, 2, key=key)

        def __call__(self, x, state, *, key=None):
            norm, dropout, linear = self.layers
            x, state = norm(x.transpose(2, 0, 1), state)
            return linear(dropout(x, key=key).mean((1, 2))), state

    return eqx.nn.make_with_state(Model)


def make_haiku():
    hk = pytest.importorskip("haiku")

    def forward(x, is_training):
        x = hk.BatchNorm(True, True, 0.5)(x, is_training)
        if is_training:
            x = hk.dropout(hk.next_rng_key(), 0.2, x)
        return hk.Linear(2)(x.mean((1, 2)))

    return hk.transform_with_state(forward)


def make_keras():
    os.environ.setdefault("KERAS_BACKEND", "jax")
    layers = pytest.importorskip("keras").layers
    start = pytest.importorskip("keras").initializers.GlorotUniform(seed=0)
    return pytest.importorskip("keras").Sequential(
        [
            layers.BatchNormalization(momentum=0.5, name="norm"),
            layers.GlobalAveragePooling2D(),
            layers.Dense(2, kernel_initializer=start),
        ]
    )


MODELS = {
    "nnx": lambda: Normalized(nnx.Rngs(0)),
    "nnx from a key": lambda: lambda key: WithArguments(nnx.Rngs(key)),
    "linen": Deterministic,
    "equinox": make_equinox,
    "haiku": make_haiku,
    "keras": make_keras,
}
CASES = [
    pytest.param("nnx", marks=[pytest.mark.slow, pytest.mark.essential]),
    *(pytest.param(name, marks=pytest.mark.slow) for name in ("nnx from a key", "linen")),
    *(
        pytest.param(name, marks=[pytest.mark.slow, pytest.mark.interop])
        for name in ("equinox", "haiku", "keras")
    ),
]


def make_task(model):
    options = {"workers": 2, "batch_size": 8, "split": "iid", "concentration": 1.0, "seed": 0}
    test = {"image": EXAMPLES["image"][:8] + 1, "label": LABELS[:8]}
    return jd.tasks.images(
        EXAMPLES, test, **options, white=255, model=model, class_names=["dark", "light"]
    )


@pytest.mark.interop
def test_the_regularizers_of_keras_are_part_of_the_loss(standard_promotion):
    os.environ.setdefault("KERAS_BACKEND", "jax")
    keras = pytest.importorskip("keras")

    def compute_loss(regularizer):
        start = keras.initializers.Constant(2)
        dense = keras.layers.Dense(
            2, use_bias=False, kernel_initializer=start, kernel_regularizer=regularizer
        )
        task = make_task(keras.Sequential([keras.layers.GlobalAveragePooling2D(), dense]))
        batch = jax.tree.map(lambda x: x[0], task.stream.batch(0))
        loss, aux = task.loss_fn(task.init(jax.random.key(0)), batch, jax.random.key(0))
        assert aux == {}
        return loss, np.prod(dense.kernel.shape)

    plain, _ = compute_loss(None)
    regularized, weights = compute_loss(keras.regularizers.L2(0.5))
    assert regularized - plain == pytest.approx(0.5 * 2**2 * weights)


@pytest.mark.interop
def test_a_task_applies_the_constraints_of_keras(standard_promotion):
    os.environ.setdefault("KERAS_BACKEND", "jax")
    keras = pytest.importorskip("keras")
    dense = keras.layers.Dense(2, use_bias=False, kernel_constraint=keras.constraints.UnitNorm())
    task = make_task(keras.Sequential([keras.layers.GlobalAveragePooling2D(), dense]))
    trainer = jd.execute(jd.all_reduce(optax.sgd(1.0)), task.loss_fn, workers=2)
    state, _ = trainer.step(trainer.init(task.init(jax.random.key(0))), task.stream.batch(0))
    (kernel,) = trainer.readout(state)["params"]
    np.testing.assert_allclose(np.linalg.norm(kernel, axis=0), 1, rtol=1e-6)


@pytest.mark.parametrize("library", CASES)
def test_a_model_with_state_learns_resumes_and_predicts_files(library, tmp_path):
    def train(folder, steps):
        task = make_task(MODELS[library]())
        algorithm = jd.all_reduce(optax.sgd(0.5))
        experiment = jd.Experiment(
            algorithm=algorithm, task=task, steps=steps, workers=2, writers=()
        )
        return jd.train(experiment, tmp_path / folder, verbose=False)

    with jax.numpy_rank_promotion("allow"), jax.numpy_dtype_promotion("standard"):
        assert train("whole", 10).last["test/accuracy"] == 1
        train("resumed", 5)
        train("resumed", 10)
    whole = jd.load_model(tmp_path / "whole")
    model = jd.load_model(tmp_path / "resumed")
    jax.tree.map(np.testing.assert_array_equal, model.data, whole.data)

    # Without running statistics, a batch of one class would be normalized to zero.
    for name, brightness in (("dark", 25), ("light", 225)):
        Image.new("L", (9, 7), brightness).save(tmp_path / "new.png")
        _, row = jd.tasks.predict_file(model, tmp_path / "new.png").table()
        assert row[1] == name
        assert max(row[2:4]) > 0.8


@pytest.mark.medium
@pytest.mark.parametrize("library", ["nnx", "nnx from a key", "linen"])
def test_dropout_is_on_in_the_loss_and_off_in_predictions(library):
    task = make_task(MODELS[library]())
    params = task.init(jax.random.key(0))
    with jax.numpy_rank_promotion("allow"):
        predictions = [task.predict(params, EXAMPLES["image"][:count])[0] for count in (1, 32)]
        losses = {float(task.loss_fn(params, EXAMPLES, jax.random.key(i))[0]) for i in range(2)}
    np.testing.assert_allclose(*predictions, atol=1e-6)
    assert len(losses) == 2


def test_a_task_leaves_the_users_module_as_it_is():
    module = Normalized(nnx.Rngs(0))
    task = make_task(module)
    task.init(jax.random.key(0)).norm.mean[...] = jnp.ones(3)
    assert not module.norm.mean[...].any()


@pytest.mark.medium
@pytest.mark.parametrize("has_statistics", [False, True])
@pytest.mark.parametrize("default", [False, True, None])
def test_a_mode_with_a_default_is_set_too(default, has_statistics):
    class Model(nn.Module):
        @nn.compact
        def __call__(self, x, training=default):
            x = nn.BatchNorm(not training)(x) if has_statistics else x
            return nn.Dense(2)(nn.Dropout(0.5)(x, not training).mean((1, 2)))

    task = make_task(Model())
    params = task.init(jax.random.key(0))
    assert set(params) == ({"params", "batch_stats"} if has_statistics else {"Dense_0"})
    with jax.numpy_rank_promotion("allow"):
        predictions = [task.predict(params, EXAMPLES["image"][:count])[0] for count in (1, 32)]
        losses = {float(task.loss_fn(params, EXAMPLES, jax.random.key(i))[0]) for i in range(2)}
    np.testing.assert_allclose(*predictions, atol=1e-6)
    assert len(losses) == 2


@pytest.mark.parametrize("model", ["resnet", {"w": np.ones(3)}, lambda params, x: x])
def test_what_is_no_model_is_rejected(model):
    with pytest.raises(jd.Refused, match="expected a module of Flax"):
        make_task(model)


class FromKey(Normalized):
    def __init__(self, *, key, width=2):
        super().__init__(nnx.Rngs(key))


class WithWidth(Normalized):
    def __init__(self, width, rngs):
        super().__init__(rngs)


@pytest.mark.parametrize("model", [Normalized, FromKey])
def test_a_class_that_needs_only_randomness_gets_the_key_of_the_run(model):
    key = jax.random.key(3)
    expected = Normalized(nnx.Rngs(key)).linear.kernel[...]
    np.testing.assert_array_equal(make_task(model).init(key).linear.kernel[...], expected)


@pytest.mark.parametrize(
    ("model", "advice"),
    [
        (WithWidth, "lambda key: WithWidth(width=..., rngs=nnx.Rngs(key))"),
        (Deterministic, "Deterministic()"),
    ],
)
def test_another_class_is_rejected_with_the_call_to_write(model, advice):
    with pytest.raises(jd.Refused) as error:
        make_task(model)
    assert str(error.value).endswith(f"write model={advice}")
