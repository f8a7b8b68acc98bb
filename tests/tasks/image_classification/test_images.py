"""Tasks of images: random changes, normalisation, precision, and photographs that are read from disk."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen as nn
from stand_ins import prepared_sets

import jaxdist as jd
from jaxdist.tasks.image_classification.classifier import classifier

PIXELS = np.random.default_rng(0).integers(1, 256, (64, 5, 6, 3), np.uint8)


def test_a_flip_mirrors_half_of_the_images():
    flipped = np.asarray(jd.tasks.augment.flip(jnp.asarray(PIXELS), jax.random.key(0)))
    same = (flipped == PIXELS).all((1, 2, 3))
    mirrored = (flipped == PIXELS[:, :, ::-1]).all((1, 2, 3))
    assert (same ^ mirrored).all()
    assert 16 < mirrored.sum() < 48


@pytest.mark.medium
def test_a_shift_is_a_crop_of_the_padded_image_and_all_crops_occur():
    shifted = np.asarray(jd.tasks.augment.shift(1)(jnp.asarray(PIXELS), jax.random.key(0)))
    padded = np.pad(PIXELS, ((0, 0), (1, 1), (1, 1), (0, 0)))
    crops = [
        (shifted == padded[:, row : row + 5, column : column + 6]).all((1, 2, 3))
        for row, column in itertools.product(range(3), range(3))
    ]
    assert (np.sum(crops, axis=0) == 1).all()
    assert np.any(crops, axis=1).all()


@pytest.mark.medium
def test_images_are_normalised_by_channel():
    model = jd.models.MLP(features=(4,))
    made = classifier(
        model, (5, 6, 3), field="image", white=255, mean=(0.5, 0.4, 0.3), std=(0.2, 0.3, 0.4)
    )
    params = made.init(jax.random.key(0))
    normal = (PIXELS / 255 - np.array([0.5, 0.4, 0.3])) / np.array([0.2, 0.3, 0.4])
    wanted = model.apply({"params": params}, jnp.asarray(normal, jnp.float32))
    np.testing.assert_allclose(made.predict(params, jnp.asarray(PIXELS)), wanted, atol=1e-5)


@pytest.mark.medium
def test_training_changes_the_images_by_the_key_and_prediction_does_not():
    made = classifier(
        jd.models.MLP(), (5, 6, 3), field="image", white=255, augment=(jd.tasks.augment.flip,)
    )
    params = made.init(jax.random.key(0))
    batch = {"image": jnp.asarray(PIXELS), "label": jnp.zeros(64, jnp.int32)}
    loss = jax.jit(lambda key: made.loss_fn(params, batch, key)[0])
    losses = [float(loss(jax.random.key(seed))) for seed in (0, 0, 1)]
    assert losses[0] == losses[1] != losses[2]
    plain = -jax.nn.log_softmax(made.logits(params, batch))[:, 0].mean()
    assert abs(float(plain) - losses[0]) > 1e-6


class Normalized(nn.Module):
    """A model with batch norm and dropout."""

    @nn.compact
    def __call__(self, x, *, train):
        x = nn.BatchNorm(use_running_average=not train, momentum=0.75)(x)
        return nn.Dense(4)(nn.Dropout(0.5, deterministic=not train)(x.mean((1, 2))))


@pytest.mark.medium
def test_a_model_that_takes_train_learns_with_running_statistics(standard_promotion):
    examples = {"image": PIXELS, "label": np.arange(64, dtype=np.int32) % 4}
    task = jd.tasks.images(
        *(examples, examples),
        **dict(workers=2, batch_size=32, split="iid", concentration=1.0, seed=0, white=255),
        model=Normalized(),
        classes=4,
    )
    assert task.mutable == ("batch_stats",)
    params = task.init(jax.random.key(0))
    _, updated = jax.jit(task.loss_fn)(params, examples, jax.random.key(0))
    mean = PIXELS.mean((0, 1, 2)) / 255
    np.testing.assert_allclose(updated["batch_stats"]["BatchNorm_0"]["mean"], mean / 4, rtol=1e-5)
    # Without dropout, and with the same statistics for every number of pictures.
    predict = jax.jit(task.predict)
    whole = predict({**params, **updated}, PIXELS)
    some = predict({**params, **updated}, PIXELS[:5])
    np.testing.assert_allclose(some, whole[:5], rtol=1e-4, atol=1e-5)


def test_images_follow_the_parameters_to_bfloat16():
    """Or `jd.Execution(compute_dtype=jnp.bfloat16)` would compute in float32."""
    task = jd.tasks.digits(4)
    params = jax.eval_shape(task.init, jax.random.key(0))
    narrow = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, jnp.bfloat16), params)
    program = str(jax.make_jaxpr(task.predict)(narrow, task.example))
    products = [line for line in program.splitlines() if "dot_general" in line]
    assert products
    assert all("bf16" in line.split("=")[0] for line in products)


@pytest.mark.parametrize("model", ["mlp", "resnet", "vit", "inception"])
def test_digits_train_each_model(model):
    task = jd.tasks.digits(4, model=model)
    params = jax.eval_shape(task.init, jax.random.key(0))
    batch = jax.tree.map(lambda x: x[0], task.stream.batch(0))
    loss, _ = jax.eval_shape(task.loss_fn, params, batch, jax.random.key(0))
    assert loss.shape == ()


def test_an_unknown_model_of_digits_is_rejected_with_the_known_ones():
    with pytest.raises(jd.Refused, match=r"model='vgg'.*mlp, resnet, vit, inception"):
        jd.tasks.digits(4, model="vgg")


@pytest.fixture(scope="module")
def sets(tmp_path_factory):
    """A folder with 16 and 8 photographs of noise."""
    folder = tmp_path_factory.mktemp("sets")
    prepared_sets.write_imagenet(folder)
    return folder


def photographs(sets, **options):
    model = jd.models.MLP(features=(1000,))
    return jd.tasks.photographs(
        2, name="tfds:imagenet2012", model=model, side=8, batch_size=4, data_dir=sets, **options
    )


def test_photographs_are_cropped_by_seed_and_step_and_seen_once_in_an_epoch(sets):
    stream, again = photographs(sets).stream, photographs(sets).stream
    first, second, third = (stream.batch(step) for step in range(3))
    assert (first["image"].shape, first["image"].dtype) == ((2, 4, 8, 8, 3), np.uint8)
    np.testing.assert_array_equal(again.batch(1)["image"], second["image"])
    labels = sorted(int(example["label"]) for example in stream.source)
    assert sorted([*first["label"].ravel(), *second["label"].ravel()]) == labels
    assert not np.isin(third["image"].reshape(8, -1), first["image"].reshape(8, -1)).all(1).all()


def test_a_share_of_the_photographs_is_cropped_as_among_all(sets):
    stream = photographs(sets).stream
    part = stream.batch(1, workers=[1], examples=slice(2, 4))
    for name, whole in stream.batch(1).items():
        np.testing.assert_array_equal(part[name], whole[[1], 2:4])


def test_photographs_are_tested_on_their_central_squares_in_order(sets):
    test = photographs(sets, test_batch_size=5).evaluations["test"]
    batches = [*test.batches()]
    assert [len(batch["label"]) for batch in batches] == [5, 3]
    source = jd.data.photographs.load("tfds:imagenet2012", "validation", data_dir=sets)
    assert [*np.concatenate([batch["label"] for batch in batches])] == [x["label"] for x in source]
