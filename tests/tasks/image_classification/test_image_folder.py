"""Classification of pictures in folders: damaged files, pretrained models, and what a trained model needs."""

import runpy
import shutil
import warnings

import jax
import numpy as np
import optax
import pytest
import runs
from PIL import Image
from stand_ins import prepared_sets

import jaxdist as jd

CLASSES = ("dark", "grey", "light")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Ten pictures of each class, whose brightness tells it; two of them are damaged."""
    made = tmp_path_factory.mktemp("pictures")
    for label, name in enumerate(CLASSES):
        (made / name).mkdir()
        for i in range(10):
            Image.new("RGB", (20 + i, 24), (100 * label + i,) * 3).save(made / name / f"{i}.png")
    for file in damaged(made):
        file.write_bytes(file.read_bytes()[:50])
    return made


def damaged(folder):
    """A picture of the training set, and one of the test set."""
    parts = jd.data.image_files.load(folder)
    return [part.folder / part.files[1] for part in parts.values()]


def task_of(folder, **options):
    model = jd.models.MLP(features=(3,))
    return jd.tasks.image_folder(
        folder, **{"model": model, "side": 8, "workers": 2, "batch_size": 6, **options}
    )


def test_a_damaged_image_is_named_and_another_takes_its_place(folder):
    stream, (file, _) = task_of(folder).stream, damaged(folder)
    with pytest.warns(UserWarning, match=f"{file} is left out: ") as caught:
        batches = [stream.batch(step) for step in range(2)]  # an epoch
    assert len(caught) == 1
    for batch in batches:
        assert (batch["image"].shape, batch["label"].shape) == ((2, 6, 8, 8, 3), (2, 6))
        # Every picture shows its label: none is empty, and none has the label of another.
        assert (batch["image"].max((2, 3, 4)) // 100 == batch["label"]).all()
    with warnings.catch_warnings(action="ignore"):
        alone = [stream.batch(step, workers=[1], examples=slice(1, 5)) for step in range(2)]
    for batch, part in zip(batches, alone, strict=True):
        np.testing.assert_array_equal(part["image"], batch["image"][1:, 1:5])


def train(task, workdir, *, steps):
    algorithm = jd.all_reduce(optax.sgd(0.1))
    experiment = jd.Experiment(algorithm=algorithm, task=task, steps=steps, workers=2, writers=())
    return jd.train(experiment, workdir, verbose=False)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.* is left out")
def test_a_run_resumes_with_an_empty_file_in_place_of_a_deleted_damaged_one(folder, tmp_path):
    copy = shutil.copytree(folder, tmp_path / "images")
    train(task_of(copy), tmp_path / "run", steps=2)
    file, _ = damaged(copy)
    file.unlink()
    with pytest.raises(jd.Refused, match="put an empty file in its place"):
        train(task_of(copy), tmp_path / "run", steps=4)

    file.touch()
    resumed = train(task_of(copy), tmp_path / "run", steps=4)
    whole = train(task_of(folder), tmp_path / "whole", steps=4)
    jax.tree.map(np.testing.assert_array_equal, resumed.model, whole.model)


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:.* is left out", "ignore:.* count as wrong")
@pytest.mark.parametrize("outputs", [1, 2])
def test_a_model_with_fewer_logits_than_classes_is_rejected(folder, tmp_path, outputs):
    model = jd.models.MLP(features=(outputs,))
    for classes, task in {
        3: task_of(folder, model=model),
        10: jd.tasks.digits(2, model=model),
    }.items():
        with pytest.raises(jd.Refused, match=f"at least {classes} outputs"):
            train(task, tmp_path / "run", steps=2)


@pytest.mark.medium
@pytest.mark.interop
@pytest.mark.filterwarnings("ignore:.* is left out")
def test_a_convolution_of_equinox_is_told_to_move_the_channels(folder, tmp_path):
    nn = pytest.importorskip("equinox").nn
    layers = [nn.Conv2d(3, 3, 8, key=jax.random.key(0)), nn.Lambda(lambda x: x.ravel())]
    with pytest.raises(ValueError, match=r"shape \(8, 8, 3\).*moveaxis\(x, -1, 0\)"):
        train(task_of(folder, model=nn.Sequential(layers)), tmp_path, steps=1)

    model = nn.Sequential([nn.Lambda(lambda x: jax.numpy.moveaxis(x, -1, 0)), *layers])
    assert train(task_of(folder, model=model), tmp_path, steps=1).finished


def test_damaged_test_images_do_not_count_and_do_not_change_the_batches(folder):
    test = task_of(folder, test_batch_size=2).evaluations["test"]
    with pytest.warns(UserWarning, match="is left out"):
        batches = [*test.batches()]
    assert [len(batch["label"]) for batch in batches] == [2, 2, 1]
    for batch in batches:
        assert (batch["image"].max((1, 2, 3)) // 100 == batch["label"]).all()


def test_workers_of_a_site_are_tested_on_its_own_images(folder):
    """With several processes see tests/processes/test_image_sites.py."""
    task = task_of(folder, local=True, classes=CLASSES, test_batch_size=2)
    assert isinstance(task.stream, jd.data.ProcessLocal)
    with pytest.warns(UserWarning, match="is left out"):
        batches = [*task.evaluations["test"].batches()]
    assert [batch["image"].shape for batch in batches] == [(2, 2, 8, 8, 3)] * 2
    weights = np.stack([batch["weight"] for batch in batches])
    assert weights.sum((0, 2)).tolist() == [3, 2]  # six pictures, of which one is damaged
    with pytest.raises(jd.Refused, match=r'write classes=\("cats", "dogs"\)'):
        task_of(folder, local=True)


def test_a_worker_without_intact_images_is_rejected(folder, tmp_path):
    for name in CLASSES[:2]:
        (tmp_path / name).mkdir()
        for i in range(5):
            (tmp_path / name / f"{i}.jpg").write_text("<html>")
    with warnings.catch_warnings(action="ignore"):
        images = jd.data.image_files.load(tmp_path)["train"]
        stream = jd.data.photographs.PhotographStream(
            images, workers=1, batch_size=2, side=8, seed=0
        )
        with pytest.raises(jd.Refused, match="photographs of worker 0 cannot be decoded"):
            stream.batch(0)
        with pytest.raises(
            jd.Refused, match=r"0.jpg cannot be decoded: Pillow does not recognize its"
        ):
            jd.data.photographs.read([tmp_path / "dark" / "0.jpg"], side=8)


@pytest.mark.medium
def test_the_metadata_are_enough_to_name_the_class_of_a_new_image(folder):
    task = task_of(folder, workers=1, batch_size=12, augment=())

    @jax.jit
    def improved(params, batch):
        grads = jax.grad(lambda params: task.loss_fn(params, batch, jax.random.key(0))[0])(params)
        return jax.tree.map(lambda x, grad: x - 0.05 * grad, params, grads)

    params = task.init(jax.random.key(0))
    with warnings.catch_warnings(action="ignore"):
        for step in range(60):
            batch = task.stream.batch(step)
            params = improved(params, {name: leaf[0] for name, leaf in batch.items()})
    images = jd.data.photographs.read(
        [folder / name / "0.png" for name in CLASSES], side=task.metadata["side"]
    )
    logits = np.asarray(task.predict(params, images))
    assert [task.metadata["classes"][i] for i in logits.argmax(-1)] == [*CLASSES]


@pytest.mark.slow
def test_the_config_mirrors_images_unless_left_and_right_differ(folder, tmp_path):
    prepared_sets.write_vit(tmp_path / "vit")
    experiment = runpy.run_path(str(runs.ROOT / "configs" / "image_folder.py"))["experiment"]
    options = {"folder": folder, "pretrained": str(tmp_path / "vit"), "side": 16}
    draw = np.random.default_rng(0)
    batch = {
        "image": draw.integers(0, 256, (1, 16, 16, 3), np.uint8),
        "label": np.ones(1, np.int32),
    }
    for mirror in (True, False):
        with jax.numpy_dtype_promotion("standard"):  # for the schedule of optax
            task = experiment(**options, mirror=mirror).task
        # With equal weights, the layer norms would hide the image.
        shapes = jax.eval_shape(task.init, jax.random.key(0))
        params = jax.tree.map(lambda x: np.float32(0.3 * draw.normal(size=x.shape)), shapes)
        losses = {float(task.loss_fn(params, batch, jax.random.key(i))[0]) for i in range(8)}
        assert len(losses) == 1 + mirror


@pytest.mark.medium
def test_a_pretrained_model_gets_a_new_last_layer(folder, tmp_path):
    prepared_sets.write_vit(tmp_path / "vit")
    task = task_of(folder, model=None, pretrained=tmp_path / "vit", side=16)
    made = task.init(jax.random.key(1))
    assert made["class_token"].all()
    assert not made["logits"]["kernel"].any()
    assert jax.eval_shape(task.predict, made, task.example).shape == (1, 3)
    part = task_of(folder, model=None, pretrained=tmp_path / "vit", side=16, layers="last")
    assert {*part.frozen} == {*made} - {"logits"}
    assert (task.metadata["mean"], task.metadata["std"]) == ([0.5] * 3, [0.25] * 3)

    def refused(message, **options):
        with pytest.raises(jd.Refused, match=message):
            task_of(folder, **options)

    refused(
        "vit takes images of 16 pixels, not 32", model=None, pretrained=tmp_path / "vit", side=32
    )
    refused('write layers="all"', layers="last")
    refused('write "all" or "last"', layers="first")
    refused("model and pretrained=.* are both given", pretrained=tmp_path / "vit")
    gpt = jd.models.GPT(vocabulary=11, context=8, layers=1, heads=2, width=4)
    shapes = jax.eval_shape(gpt.init, jax.random.key(0), np.zeros((1, 3), np.int32))["params"]
    params = jax.tree.map(lambda x: np.ones(x.shape, x.dtype), shapes)
    jd.models.save_pretrained(tmp_path / "gpt", gpt, params)
    refused("gpt is a text model", model=None, pretrained=tmp_path / "gpt")
