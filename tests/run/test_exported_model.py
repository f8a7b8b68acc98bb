"""A run's model without its program: the readout of any checkpoint, and what is not trained."""

import dataclasses
import json
import shutil
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn

import jaxdist as jd
from jaxdist.checkpoint import migrations, orbax_arrays
from jaxdist.cli import main
from jaxdist.run.export import exported_model, model_files, model_folder, stablehlo_export
from jaxdist.run.loop.outcome import Outcome
from jaxdist.run.state import saved_state
from jaxdist.storage import manifest

W, WIDTH = 2, 200
ROWS = np.random.default_rng(0).normal(size=(64, WIDTH)).astype(np.float32)


class Head(nn.Module):
    """Batch normalization and a weight for each number."""

    @nn.compact
    def __call__(self, x, train=False):
        return nn.Dense(1)(nn.BatchNorm(use_running_average=not train, momentum=0.5)(x))[:, 0]


def made(method=None):
    """A frozen matrix, and a head with statistics."""
    base = np.random.default_rng(1).normal(size=(WIDTH, WIDTH)).astype(np.float32)

    def init(key):
        return {"base": {"w": base}, **Head().init(key, ROWS[:1])}

    def features(variables, x):
        return x @ variables["base"]["w"]

    def head(variables):
        return {name: variables[name] for name in ("params", "batch_stats")}

    def predict(variables, x):
        return Head().apply(head(variables), features(variables, x))

    def loss_fn(variables, batch, key):
        x = features(variables, batch["x"])
        y, updates = Head().apply(head(variables), x, train=True, mutable=["batch_stats"])
        return jnp.mean((y - batch["x"][:, 0]) ** 2), updates

    examples = {"x": ROWS}
    task = jd.tasks.Task(
        init=init,
        loss_fn=loss_fn,
        stream=jd.data.Stream(examples, jd.data.split.iid(64, W, seed=0), batch_size=8, seed=0),
        evaluations={
            "test": jd.tasks.evaluation.mean(
                lambda params, batch: {"error": (predict(params, batch["x"]) - 1) ** 2}, examples
            )
        },
        predict=predict,
        example=ROWS[:1],
        metadata={"classes": ["würfel", "ball"]},
        mutable=["batch_stats"],
        frozen=["base"],
    )
    algorithm = method or jd.gossip(optax.sgd(0.01, momentum=0.9), jd.topology.ring(W))
    return jd.Experiment(algorithm=algorithm, task=task, steps=6, workers=W, save_every=3)


def train(folder):
    return jd.train(made(), folder, log=lambda line: None)


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    folder = tmp_path_factory.mktemp("finished") / "run"
    with jax.numpy_dtype_promotion("standard"):
        return train(folder)


@pytest.mark.slow
def test_the_model_is_loaded_from_any_checkpoint(finished, standard_promotion):
    experiment = made()
    trainer = jd.execute(
        experiment.algorithm,
        experiment.task.loss_fn,
        workers=W,
        mutable=["batch_stats"],
        frozen=["base"],
    )
    state = trainer.init(experiment.task.init(jax.random.key(0)))
    for step in range(6):
        state, _ = trainer.step(state, experiment.task.stream.batch(step))
        if step in (2, 5):
            model, wanted = jd.load_model(finished.folder, step=step + 1), trainer.readout(state)
            assert jax.tree.structure(model.params) == jax.tree.structure(wanted)
            jax.tree.map(
                lambda x, y: np.testing.assert_allclose(x, y, rtol=1e-5, atol=1e-6),
                model.params,
                wanted,
            )
    np.testing.assert_allclose(
        model.predict(ROWS), experiment.task.predict(wanted, ROWS), rtol=1e-4, atol=1e-4
    )
    assert model.metadata == {"classes": ["würfel", "ball"]}
    assert finished.params["base"]["w"].shape == (WIDTH, WIDTH)


@pytest.mark.slow
def test_frozen_weights_are_saved_once_and_a_run_resumes_with_them(
    finished, tmp_path, standard_promotion
):
    stored = finished.folder / saved_state.CHECKPOINTS
    # The sizes of the files vary, because TensorStore copies small arrays again with each batch of writes.
    listed = [
        json.loads((x / "about" / "metadata").read_bytes())["leaves"] for x in stored.iterdir()
    ]
    sizes = [sum(np.prod(shape) for _, shape, _ in leaves) for leaves in listed]
    assert len(sizes) == 2
    assert max(sizes) < WIDTH * WIDTH / 2
    assert [p.name for p in (finished.folder / saved_state.FROZEN).iterdir()] == ["0"]
    copy = tmp_path / "run"
    shutil.copytree(finished.folder, copy)
    shutil.rmtree(copy / saved_state.CHECKPOINTS / "6")
    again = train(copy)
    assert again.step == 6
    jax.tree.map(np.testing.assert_array_equal, again.params, finished.params)
    shutil.rmtree(copy / saved_state.FROZEN)
    with pytest.raises(jd.Refused, match="frozen is gone, which holds the frozen parameters"):
        train(copy)


@pytest.mark.medium
def test_export_needs_no_program(finished, tmp_path, capsys):
    run = str(finished.folder)
    for name in ("model.safetensors", "model.stablehlo", "model"):
        assert main.main(["export", run, "--to", str(tmp_path / name)]) == 0
        assert "6 of 6" in capsys.readouterr().out
    model = jd.load_model(tmp_path / "model")
    jax.tree.map(np.testing.assert_array_equal, model.params, finished.params)
    with (tmp_path / "model.stablehlo").open("rb") as file:
        bound = jax.export.deserialize(bytearray(file.read()))
    np.testing.assert_allclose(bound.call(ROWS), model.predict(ROWS), rtol=1e-5, atol=1e-6)
    header = (tmp_path / "model.safetensors").read_bytes()
    about = json.loads(header[8 : 8 + int.from_bytes(header[:8], "little")])["__metadata__"]
    assert json.loads(about["metadata"]) == model.metadata
    assert about["method"] == "gossip"


@pytest.mark.parametrize(
    "dtype", ["bfloat16", "float8_e4m3fn", "float8_e5m2", "float16", "int8", "uint32", "bool"]
)
def test_parameters_of_any_type_come_back_from_an_exported_folder(tmp_path, dtype):
    values = jnp.arange(4).astype(dtype)
    model = exported_model.Model(1, "all_reduce", {}, [["w"]], [values], b"")
    model_folder.write_model(tmp_path, model)
    loaded = jd.load_model(tmp_path).params["w"]
    assert loaded.dtype == dtype
    np.testing.assert_array_equal(np.float32(loaded), np.float32(values))


def test_parameters_open_without_a_program_that_a_later_jax_may_not_read(finished, tmp_path):
    copy = tmp_path / "run"
    shutil.copytree(finished.folder, copy)
    for program in (copy / model_files.FOLDER).glob("*.stablehlo"):
        program.write_bytes(b"of a JAX that nobody has any more")
    jax.tree.map(np.testing.assert_array_equal, jd.load_model(copy).params, finished.params)


@pytest.mark.slow
def test_parameters_that_need_a_program_have_one(tmp_path, standard_promotion):
    plain = jd.gossip(optax.sgd(0.01), jd.topology.ring(W))
    other = plain._replace(readout=lambda state: jax.tree.map(jnp.tanh, plain.readout(state)))
    of_plain, of_other = (
        jd.train(
            dataclasses.replace(made(method), steps=1), tmp_path / name, log=lambda line: None
        ).params["params"]
        for name, method in (("plain", plain), ("other", other))
    )
    assert (tmp_path / "other" / model_files.FOLDER / model_files.READOUT).exists()
    jax.tree.map(
        lambda x, y: np.testing.assert_allclose(np.tanh(x), y, rtol=1e-6), of_plain, of_other
    )


@pytest.mark.slow
def test_a_run_that_resumes_has_the_model_of_its_last_start(finished, tmp_path, standard_promotion):
    """Whatever was corrected in between, and though `predict` could not be exported at first."""
    copy = tmp_path / "run"
    shutil.copytree(finished.folder, copy)

    def again(**changes):
        shutil.rmtree(copy / saved_state.CHECKPOINTS / "6")
        experiment = made()
        task = experiment.task._replace(**changes)
        jd.train(dataclasses.replace(experiment, task=task), copy, log=lambda line: None)
        return jd.load_model(copy)

    assert not again(predict=None).program
    model = again(metadata={"classes": ["ball", "würfel"]})
    assert model.metadata == {"classes": ["ball", "würfel"]}
    expected = jd.load_model(finished.folder).predict(ROWS)
    np.testing.assert_allclose(model.predict(ROWS), expected, rtol=1e-4, atol=1e-4)
    np.testing.assert_array_equal(again(predict=lambda _, x: x[:, 0]).predict(ROWS), ROWS[:, 0])
    files = {file.name for file in (copy / model_files.FOLDER).iterdir()}
    assert files == {"model.json", "predict.stablehlo", "new_predict.stablehlo"}


@pytest.mark.slow
def test_the_model_of_a_run_of_an_earlier_format_is_loaded(tmp_path, standard_promotion):
    """Its arrays had other names and values; a run that goes on writes the model anew."""
    named = orbax_arrays.leaves_with_paths
    with pytest.MonkeyPatch.context() as earlier:
        earlier.setattr(
            orbax_arrays,
            "leaves_with_paths",
            lambda tree: [(name.replace(".params", ".weights", 1), x) for name, x in named(tree)],
        )
        train(tmp_path)
        expected = jd.load_model(tmp_path).params
    migration = migrations.Migration(r"local\.params(.*)", (r"local.weights\1",), lambda x: x / 2)
    with pytest.MonkeyPatch.context() as now:
        now.setattr(
            migrations, "MIGRATIONS", {**migrations.MIGRATIONS, manifest.FORMAT: (migration,)}
        )
        now.setattr(manifest, "FORMAT", manifest.FORMAT + 1)
        same(jd.load_model(tmp_path).params, expected)
        before = jd.load_model(tmp_path, step=3).params["params"]
        shutil.rmtree(tmp_path / saved_state.CHECKPOINTS / "6")
        train(tmp_path)
        assert jd.load_model(tmp_path).step == 6
        same(
            jd.load_model(tmp_path, step=3).params["params"], jax.tree.map(lambda x: x / 2, before)
        )


def same(a, b):
    jax.tree.map(np.testing.assert_array_equal, a, b)


def test_a_folder_without_a_model_is_rejected(tmp_path):
    with pytest.raises(jd.Refused, match="has no trained model: expected the folder of a run"):
        jd.load_model(tmp_path)
    with pytest.raises(jd.Refused, match="the run has no folder"):
        _ = Outcome(1, finished=True, last={}).params


def test_a_program_that_calls_the_host_is_not_run(finished, tmp_path):
    copy = tmp_path / "run"
    shutil.copytree(finished.folder, copy)

    target = "xla_ffi_python_cpu_callback"
    call = jax.ffi.ffi_call(target, jax.ShapeDtypeStruct((WIDTH,), np.float32))
    checks = [jax.export.DisabledSafetyCheck.custom_call(target)]
    exported = jax.export.export(jax.jit(call), platforms=["cpu"], disabled_checks=checks)
    program = exported(jax.ShapeDtypeStruct((WIDTH,), np.float32)).serialize()
    (copy / "model" / "predict.stablehlo").write_bytes(program)
    with pytest.raises(jd.Refused, match="callback, a function of the host: it is not run"):
        jd.load_model(copy).predict(ROWS)


@pytest.mark.slow
def test_a_model_that_is_no_portable_program_trains_all_the_same(tmp_path, standard_promotion):
    experiment = made()
    plain = experiment.task.predict

    def predict(variables, x):
        return plain(variables, jax.pure_callback(np.asarray, x, x, vmap_method="expand_dims"))

    task = experiment.task._replace(predict=predict)
    short = dataclasses.replace(experiment, task=task, steps=1)
    outcome = jd.train(short, tmp_path, log=lambda line: None)
    assert outcome.finished
    assert outcome.params["base"]["w"].shape == (WIDTH, WIDTH)
    with pytest.raises(jd.Refused, match="or use the parameters"):
        jd.load_model(tmp_path).predict(ROWS)


SQUARE = np.ones((1, 16, 16, 3), np.float32)
VIT: Any = jd.models.ViT(8, 1, heads=1, width=4, classes=3, class_token=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        lambda: jd.tasks.clicks(2),
        lambda: jd.tasks.generation(2, network=jd.models.DiT(8, 1, heads=1, width=4)),
        lambda: jd.tasks.generation(2, model="gan"),
        lambda: jd.tasks.digits(2)._replace(
            init=lambda key: VIT.init(key, SQUARE)["params"],
            predict=lambda params, x: VIT.apply({"params": params}, x),
            example=SQUARE,
        ),
        lambda: jd.tasks.digits(2)._replace(
            init=lambda key: jnp.float32(2),
            predict=lambda scale, x: {"sums": scale * x.reshape(len(x), -1).sum(1)},
            example=SQUARE,
        ),
    ],
    ids=["clicks", "diffusion", "gan", "vit", "len"],
)
def test_a_model_predicts_for_any_number_of_examples(make, standard_promotion):
    task = make()
    params = task.init(jax.random.key(0))
    model = stablehlo_export.make_model(task, params, step=1, method="all_reduce")
    draw = np.random.default_rng(0)
    inputs = jax.tree.map(
        lambda x: draw.uniform(0, 3, (3, *x.shape[1:])).astype(x.dtype), task.example
    )
    jax.tree.map(
        lambda x, y: np.testing.assert_allclose(x, y, rtol=1e-4, atol=1e-5),
        model.predict(inputs),
        jax.jit(task.predict)(params, inputs),
    )


def test_programs_do_not_name_the_folders_of_their_sources(finished):
    model = jd.load_model(finished.folder)
    home = str(Path(__file__).parent).encode()
    for program in (model.program, model.bound_program()):
        assert home not in program


@pytest.mark.slow
def test_a_prediction_is_that_of_the_inputs_at_the_call(finished):
    model = jd.load_model(finished.folder)
    inputs = np.repeat(
        ROWS, 1 << 14, axis=0
    )  # so many that JAX still copies them when a call returns
    for expected in (model.predict(ROWS[-1:]),) * 3:
        inputs[:] = ROWS[-1]
        predicted = model.predict(inputs)
        inputs[len(inputs) // 2 :] = 0
        np.testing.assert_allclose(predicted[-1:], expected, rtol=1e-4, atol=1e-4)


def test_a_program_that_this_jax_cannot_read_is_rejected_by_name(finished, tmp_path):
    copy = tmp_path / "run"
    shutil.copytree(finished.folder, copy)
    program = copy / model_files.FOLDER / model_files.PREDICT
    program.write_bytes(program.read_bytes().replace(b"ML\xefR", b"ML\xefS"))
    with pytest.raises(jd.Refused, match=r"pip install -U jax"):
        jd.load_model(copy).predict(ROWS)
