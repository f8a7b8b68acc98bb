"""jaxdist export: what it writes is the readout bit for bit, and what can not be written is refused."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import runs
from flax import linen as nn
from flax import nnx, traverse_util
from safetensors import flax as safetensors
from safetensors import safe_open

import jaxdist as jd
from jaxdist import checkpoint
from jaxdist.cli import export, main
from jaxdist.run import experiment
from jaxdist.run.config import config_file


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """A finished run of the small config, which saved steps 35 and 40."""
    folder = tmp_path_factory.mktemp("finished")
    config = runs.small(folder)
    assert main.main(["train", config, "--workdir", str(folder / "run")]) == 0
    return folder / "run"


def readout(folder, step):
    """On one device, as the file has it: the order of a sum over several may change its last bit."""
    made = config_file.read_recorded(folder).experiment
    mesh = jax.sharding.Mesh(np.array(jax.devices()[:1]), ("worker",))
    trainer = experiment.trainer_of(made, mesh=mesh)
    state = trainer.init(made.task.init(jax.random.key(made.seed)))
    return trainer.readout(checkpoint.restore(folder / "checkpoints", state, step=step).state)


@pytest.mark.slow
@pytest.mark.parametrize(("arguments", "step"), [([], 40), (["--step", "35"], 35)])
@pytest.mark.essential
def test_the_file_is_the_readout_of_the_step(finished, tmp_path, capsys, arguments, step):
    file = tmp_path / "new" / "model.safetensors"
    assert main.main(["export", str(finished), "--to", str(file), *arguments]) == 0
    assert f"step                    {step} of 40" in capsys.readouterr().out
    assert [path.name for path in file.parent.iterdir()] == [file.name]
    wanted, exported = readout(finished, step), safetensors.load_file(file)
    assert exported.keys() == wanted.keys() == {"w", "b"}
    for name in wanted:
        np.testing.assert_array_equal(exported[name], wanted[name])
    with safe_open(file, framework="np") as opened:
        assert opened.metadata() == {
            "step": str(step), "method": "gossip", "jaxdist": jd.__version__
        }  # fmt: skip


@pytest.mark.slow
def test_a_write_that_fails_leaves_the_old_file(finished, tmp_path, monkeypatch, capsys):
    file = tmp_path / "model.safetensors"
    file.write_bytes(b"old")

    def full(descriptor):
        raise OSError(28, "No space left on device")

    arguments = ["export", str(finished), "--to", str(file)]
    with monkeypatch.context() as patched:
        patched.setattr("jaxdist.storage.paths.os.fsync", full)
        assert main.main(arguments) == 74
    assert "model.safetensors was not written" in capsys.readouterr().err
    assert [(path.name, path.read_bytes()) for path in tmp_path.iterdir()] == [(file.name, b"old")]
    assert main.main(arguments) == 0
    assert file.read_bytes() != b"old"


TREES = {
    "nested": {"Dense_0": {"kernel": jnp.arange(6.0).reshape(2, 3), "bias": jnp.ones(())}},
    "few bits": {"a": jnp.arange(3, dtype=jnp.bfloat16) / 3, "b": jnp.float16(0.1), "c": jnp.int8(3)},
}  # fmt: skip


@pytest.mark.parametrize("tree", TREES.values(), ids=TREES)
def test_names_types_and_shapes_stay(tree, tmp_path):
    leaves = export.named(tree)
    assert leaves.keys() == traverse_util.flatten_dict(tree, sep="/").keys()
    export.write_weights(tmp_path / "model", leaves, {"step": "1"})
    exported = traverse_util.unflatten_dict(safetensors.load_file(tmp_path / "model"), sep="/")
    assert jax.tree.structure(exported) == jax.tree.structure(tree)
    for a, b in zip(jax.tree.leaves(exported), jax.tree.leaves(tree), strict=True):
        assert (a.dtype, a.shape, np.asarray(a).tobytes()) == (
            b.dtype, b.shape, np.asarray(b).tobytes()
        )  # fmt: skip


def test_leaves_of_any_pytree_have_names():
    assert [*export.named((jnp.ones(2), [jnp.ones(3)]))] == ["0", "1/0"]
    assert [*export.named(jnp.ones(2))] == ["params"]


@pytest.mark.medium
def test_flax_boxes_do_not_appear_in_names():
    ones = nn.with_partitioning(nn.initializers.ones, (None, "x"))
    boxed = nn.Dense(3, kernel_init=ones).init(jax.random.key(0), jnp.ones((1, 2)))["params"]
    assert isinstance(boxed["kernel"], nn.Partitioned)
    plain = traverse_util.flatten_dict(nn.unbox(boxed), sep="/")
    assert export.named(boxed).keys() == plain.keys() == {"kernel", "bias"}
    state = nnx.state(nnx.Sequential(nnx.Linear(2, 3, rngs=nnx.Rngs(0))), nnx.Param)
    pure = traverse_util.flatten_dict(nnx.to_pure_dict(state))
    assert export.named(state).keys() == {"/".join(map(str, path)) for path in pure}
    # A key of a dict is a name whatever it says.
    assert [*export.named({"a": {"value": jnp.ones(1)}})] == ["a/value"]


def test_the_same_model_is_the_same_file(tmp_path):
    about = {str(number): "x" for number in range(20)}
    leaves = export.named(TREES["few bits"])
    for name, order in ("a", iter), ("b", reversed):
        export.write_weights(
            tmp_path / name, dict(order(leaves.items())), dict(order(about.items()))
        )
    assert (tmp_path / "a").read_bytes() == (tmp_path / "b").read_bytes()


@pytest.mark.parametrize(
    "tree", [{"a": {"b": jnp.ones(2)}, "a/b": jnp.ones(2)}, [{"0/1": jnp.ones(2), "0": [0, 1]}]]
)
def test_names_that_collide_are_rejected(tree):
    with pytest.raises(jd.Refused, match=r"would both be named '.*/.*': expected different names"):
        export.named(tree)


@pytest.mark.slow
def test_the_program_takes_any_number_of_examples():
    task = jd.tasks.digits(4)
    # With sixteenths as weights, no sum is rounded, in whichever order XLA adds.
    params = jax.tree.map(lambda x: (16 * x).round() / 16, task.init(jax.random.key(0)))
    model = jax.export.deserialize(bytearray(export.program(task.predict, task.example, params)))
    assert model.platforms == ("cpu", "cuda", "tpu")
    for examples in (1, 7):
        images = task.stream.batch(0)["image"][0, :examples]
        np.testing.assert_allclose(model.call(images), task.predict(params, images), rtol=1e-6)


@pytest.mark.parametrize("lacks", ["predict", "example"])
def test_a_program_needs_to_know_how_the_model_is_called(lacks):
    task = jd.tasks.digits(4)._replace(**{lacks: None})
    with pytest.raises(jd.Refused, match=f"the task has no {lacks}, .*write jd.tasks.Task"):
        export.program(task.predict, task.example, None)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["--to", "model.npz"], "model.npz: expected a file name that ends in .safetensors"),
        (["--to", "model", "--int8"], "write --to model.safetensors"),
        (["--to", "a.safetensors", "--step", "36"], "there is no step 36"),
        (["--to", "a.stablehlo"], "the task has no predict"),
        ([], "Missing from jaxdist export: --to FOLDER"),
    ],
)
def test_invalid_arguments_are_rejected(finished, tmp_path, monkeypatch, capsys, arguments, reason):
    monkeypatch.chdir(tmp_path)
    assert main.main(["export", str(finished), *arguments]) == 2
    assert reason in capsys.readouterr().err
    assert not [*tmp_path.iterdir()]


def test_a_run_without_a_checkpoint_is_rejected(finished, tmp_path, capsys):
    (tmp_path / "checkpoints").mkdir()
    record = (finished / "experiment.json").read_bytes()
    (tmp_path / "experiment.json").write_bytes(record)
    config = str(config_file.read_recorded(finished).path)
    to = ["--to", str(tmp_path / "model.safetensors"), "--config", config]
    for step in ([], ["--step", "3"]):
        assert main.main(["export", str(tmp_path), *to, *step]) == 2
        assert "has no checkpoint yet; run jaxdist train first" in capsys.readouterr().err


@pytest.mark.slow
def test_int8_is_a_quarter_of_the_size_and_keeps_the_accuracy(tmp_path, capsys):
    config = str(runs.CONFIGS / "digits_all_reduce.py")
    run, file = tmp_path / "run", tmp_path / "model.safetensors"
    assert main.main(["train", config, "--steps", "150", "--workdir", str(run)]) == 0
    assert main.main(["export", str(run), "--to", str(file)]) == 0
    exact = safetensors.load_file(file)
    size = file.stat().st_size
    capsys.readouterr()
    assert main.main(["export", str(run), "--to", str(file), "--int8"]) == 0
    (line,) = [line for line in capsys.readouterr().out.splitlines() if "as int8" in line]
    before, after = map(float, re.findall(r"0\.\d+", line))
    assert before > 0.9
    assert after == pytest.approx(before, abs=0.01)
    narrow = safetensors.load_file(file)
    assert file.stat().st_size < 0.35 * size
    for name, x in exact.items():
        if x.ndim < 2:
            np.testing.assert_array_equal(narrow[name], x)
            continue
        assert narrow[name].dtype == jnp.int8
        scale = narrow[f"{name}.scale"]
        error = np.abs(narrow[name].astype(np.float32) * scale - x)
        assert (error <= 0.5001 * scale).all()

    program = tmp_path / "model.stablehlo"
    assert main.main(["export", str(run), "--to", str(program), "--int8"]) == 0
    digits = jd.data.digits.load()
    answers = jax.export.deserialize(bytearray(program.read_bytes())).call(digits.test_images)
    right = np.mean(answers.argmax(-1) == digits.test_labels)
    assert right == pytest.approx(after, abs=1e-4)


FROZEN = """
import jax.numpy as jnp, numpy as np, optax, jaxdist as jd
from flax import nnx

class Model(nnx.Module):
    def __init__(self, key):
        self.base, self.head = nnx.Param(jnp.array([[127.0], [0.4]])), nnx.Param(jnp.zeros(()))
        self.mask = jnp.array([[-1e9], [0.5]])

def experiment():
    x = np.ones((2, 1), np.float32)
    small = jd.tasks.evaluation.mean(lambda m, x: {"small": x[:, 0] * m.base[1, 0]}, x, better="lower")
    stream = jd.data.Stream(x, [np.arange(2)], batch_size=1, seed=0)
    task = jd.tasks.Task(Model, lambda m, x, key: (m.head[...], {}), stream, {"test": small}, frozen="base")
    return jd.Experiment(algorithm=jd.all_reduce(optax.sgd(0.1)), task=task, steps=1, workers=1, writers=())
"""


@pytest.mark.slow
def test_int8_evaluates_the_frozen_weights_that_it_writes_and_keeps_masks(tmp_path, capsys):
    (config := tmp_path / "frozen.py").write_text(FROZEN)
    run, file = str(tmp_path / "run"), tmp_path / "model.safetensors"
    assert main.main(["train", str(config), "--workdir", run]) == 0
    assert main.main(["export", run, "--to", str(file), "--int8"]) == 0
    assert re.search(r"0\.40*, and 0\.0\S* as int8", capsys.readouterr().out)
    stored = safetensors.load_file(file)
    assert stored["params/base"].tolist() == [[127], [0]]
    assert stored["nnx_variables/mask"].tolist() == [[-1e9], [0.5]]


def test_no_export_replaces_the_weights_of_a_base_model(tmp_path):
    (tmp_path / "config.json").write_text('{"model_type": "llama"}')
    with pytest.raises(jd.Refused, match="has a model of transformers"):
        export.run(tmp_path / "run", to=tmp_path / "model.safetensors")
    with pytest.raises(jd.Refused, match="has the base model of this run"):
        export._check_base({"keywords": {"lora": 8, "model": str(tmp_path)}}, tmp_path)


@pytest.mark.slow
def test_an_export_tells_of_another_model_in_its_folder(finished, tmp_path, capsys):
    (tmp_path / "model.safetensors").write_text("mine")
    assert main.main(["export", str(finished), "--to", str(tmp_path)]) == 0
    assert "model.safetensors stays beside this one" in capsys.readouterr().out
    assert (tmp_path / "model.safetensors").read_text() == "mine"
