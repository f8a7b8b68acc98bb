"""The export of a language model is a folder that servers open, and is never held in memory."""

import json
import re
import shutil
from pathlib import Path

import jax
import ml_dtypes
import numpy as np
import optax
import pytest
from safetensors import deserialize
from stand_ins.small_llama import MODEL, random_params

import jaxdist as jd
from jaxdist.checkpoint import orbax_arrays
from jaxdist.cli import export
from jaxdist.storage import mapped_arrays, paths, tensor_writing

PARAMS = random_params(MODEL)
INDEX = "model.safetensors.index.json"
DTYPES = {"F32": np.float32, "BF16": ml_dtypes.bfloat16}


def served(folder):
    """The tensors that vLLM and SGLang find: those of all *.safetensors, or of those that an index lists."""
    files = [file for file in folder.iterdir() if file.suffix == ".safetensors"]
    if (folder / INDEX).exists():
        files = [
            folder / x for x in {*json.loads((folder / INDEX).read_text())["weight_map"].values()}
        ]
    pairs = [pair for file in files for pair in deserialize(file.read_bytes())]
    assert len(pairs) == len(dict(pairs)) == 2 + 9 * MODEL.layers
    return {
        name: np.frombuffer(x["data"], DTYPES[x["dtype"]]).reshape(x["shape"]) for name, x in pairs
    }


def trained(folder, algorithm, model=MODEL, params=PARAMS, **options):
    """A run of one step with a cheap loss, which moves each worker's parameters by another amount."""
    np.save(folder / "tokens.npy", np.arange(500) % 199)
    task = jd.tasks.text(
        2, model=model, params=params, tokens=folder / "tokens.npy", context=4, **options
    )

    def loss_fn(params, batch, key):
        total = sum(x.sum() for x in jax.tree.leaves(params.get("lora", params)))
        return total * batch["tokens"].astype(np.float32).mean(), {}

    task = task._replace(loss_fn=loss_fn, evaluations={}, samples=None, predict=None)
    experiment = jd.Experiment(algorithm=algorithm, task=task, steps=1, workers=2, writers=())
    jd.train(experiment, folder / "run", log=lambda line: None)
    return folder / "run"


@pytest.fixture
def small_pieces(monkeypatch):
    """Makes a tiny model take the paths of a large one."""
    monkeypatch.setattr(mapped_arrays, "COPIED_BYTES", 200)
    monkeypatch.setattr(tensor_writing, "PIECE_BYTES", 500)
    monkeypatch.setattr(orbax_arrays, "CONCURRENT_BYTES", 1000)


@pytest.mark.slow
@pytest.mark.usefixtures("small_pieces", "standard_promotion")
@pytest.mark.essential
def test_a_run_with_lora_leaves_as_a_model_or_as_an_adapter(tmp_path):
    options = {
        "lora_rank": 2,
        "lora_alpha": 6,
        "lora_layers": ["o_proj"],
        "base_model": "some/model",
    }
    algorithm = jd.gossip(optax.sgd(1e-3), jd.topology.ring(2))
    run = trained(tmp_path, algorithm, frozen_dtype="bfloat16", **options)
    params, folder = jax.device_get(jd.load_model(run).params), tmp_path / "Qwen3-1.7B-tuned"
    a, b = (x[1] for x in jax.tree.leaves(params["lora"]))
    kernel = params["base"]["blocks"]["attention_out"]["kernel"][1].reshape(16, 16)
    assert kernel.dtype == ml_dtypes.bfloat16
    assert np.abs(a @ b).max() > 0.01
    name = "model.layers.1.self_attn.o_proj"

    for _ in range(2):
        export.run(run, to=folder)
        exact = served(folder)[f"{name}.weight"]
        np.testing.assert_allclose(exact, (np.float32(kernel) + 3 * a @ b).T, atol=1e-6)
        jax.tree.map(np.testing.assert_array_equal, jd.load_model(folder).params, params)
        assert len([*folder.iterdir()]) == 5

    for target in (folder, paths.folder(f"memory://{tmp_path.name}/tuned")):
        export.run(run, to=target, bfloat16=True, shard_bytes=4000)
        np.testing.assert_array_equal(served(target)[f"{name}.weight"], exact.astype(kernel.dtype))
        assert json.loads((target / "config.json").read_text())["torch_dtype"] == "bfloat16"
        assert {x.name for x in target.iterdir() if "-of-" not in x.name} == {"config.json", INDEX}

    shutil.rmtree(run / "frozen")
    export.run(run, to=tmp_path / "adapter", adapter=True)
    config = json.loads((tmp_path / "adapter" / "adapter_config.json").read_text())
    assert (config["base_model_name_or_path"], config["lora_alpha"]) == ("some/model", 6)
    with pytest.raises(jd.Refused, match="trained on some/model, but is applied to .*tuned"):
        jd.models.load_pretrained(folder, adapter=tmp_path / "adapter")
    config["base_model_name_or_path"] = str(folder)
    (tmp_path / "adapter" / "adapter_config.json").write_text(json.dumps(config))
    again = jd.models.load_pretrained(folder, adapter=tmp_path / "adapter").params
    jax.tree.map(np.testing.assert_array_equal, again["lora"], params["lora"])


def resident(field):
    return 1024 * int(re.search(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[1])


def peak_bytes(function):
    """How far a function raises the resident memory, which includes the pages of mapped files."""
    Path("/proc/self/clear_refs").write_text("5")
    before = resident("VmRSS")
    function()
    return resident("VmHWM") - before


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self/clear_refs").exists(), reason="needs Linux")
def test_an_export_holds_no_copy_of_the_model_and_a_load_holds_one(tmp_path):
    model = MODEL.clone(layers=16, width=512, hidden=2048)
    shapes = jax.eval_shape(model.init, jax.random.key(0), np.zeros((1, 1), np.int32))["params"]
    params = jax.tree.map(lambda x: np.ones(x.shape, x.dtype), shapes)
    size, folder = sum(x.nbytes for x in jax.tree.leaves(params)), tmp_path / "tuned"
    run = trained(tmp_path, jd.all_reduce(optax.sgd(1e-3)), model, params)
    assert peak_bytes(lambda: export.run(run, to=folder)) < 0.5 * size
    assert peak_bytes(lambda: export.run(run, to=tmp_path / "one.safetensors")) < 0.5 * size
    (tmp_path / "one.safetensors").unlink()
    assert peak_bytes(lambda: jd.models.load_pretrained(folder, dtype="bfloat16")) < 0.7 * size
    with pytest.raises(jd.Refused, match="trained all weights, without LoRA"):
        export.run(run, to=tmp_path / "adapter", adapter=True)
    shutil.rmtree(folder)


@pytest.mark.medium
@pytest.mark.parametrize(("before", "after"), [(20_000, 20_000), (10**6, 20_000), (20_000, 10**6)])
def test_at_every_moment_of_a_save_readers_find_the_old_or_the_new_model(
    tmp_path, monkeypatch, before, after
):
    old, new = (jax.tree.map(lambda x, n=n: np.full_like(x, n), PARAMS) for n in (1, 2))
    jd.models.save_pretrained(tmp_path, MODEL, old, shard_bytes=before)
    seen = []

    def observed(change):
        def changed(*args, **options):
            change(*args, **options)
            for tree in (served(tmp_path), jd.models.load_pretrained(tmp_path).params):
                (value,) = np.unique(np.concatenate([x.ravel() for x in jax.tree.leaves(tree)]))
                seen.append(value)

        return changed

    with monkeypatch.context() as patch:
        for name in ("replace", "unlink"):
            patch.setattr(Path, name, observed(getattr(Path, name)))
        jd.models.save_pretrained(tmp_path, MODEL, new, shard_bytes=after)
    assert (seen[0], *seen[-2:]) == (1, 2, 2)
    assert len([*tmp_path.iterdir()]) == (4 if after == 20_000 else 2)


def test_an_index_hides_the_second_file_of_an_earlier_export(tmp_path):
    (tmp_path / "params.safetensors").write_bytes(b"not for servers")
    jd.models.save_pretrained(tmp_path, MODEL, PARAMS)
    np.testing.assert_array_equal(
        served(tmp_path)["model.norm.weight"], PARAMS["final_norm"]["scale"]
    )


@pytest.mark.parametrize(
    ("to", "options", "message"),
    [
        ("model.gguf", {}, "expected a file name that ends in"),
        ("model.safetensor", {}, "expected a file name that ends in"),
        ("model.safetensors", {"bfloat16": True}, "--bfloat16: expected a folder"),
        ("tuned", {"adapter": True, "transformers": True}, "an adapter or a whole model"),
        ("tuned", {"shard_bytes": 0}, "expected a positive size"),
    ],
)
def test_options_that_do_not_fit_the_target_are_rejected(tmp_path, to, options, message):
    with pytest.raises(jd.Refused, match=message):
        export.run(tmp_path, to=tmp_path / to, **options)


def test_weights_whose_names_resemble_those_of_shards_are_kept(tmp_path):
    names = ["model-best-of-5.safetensors", "model-00001-of-00002.backup.safetensors"]
    for name in (*names, "model-00001-of-00002.safetensors"):
        (tmp_path / name).touch()
    jd.models.save_pretrained(tmp_path, MODEL, PARAMS)
    assert {file.name for file in tmp_path.glob("model-*")} == {*names}


def test_saving_over_an_export_warns_of_its_outdated_copy(tmp_path):
    for name in ("model.json", "params.jaxdist"):
        (tmp_path / name).touch()
    with pytest.warns(UserWarning, match="jd.load_model still reads the earlier model"):
        jd.models.save_pretrained(tmp_path, MODEL, PARAMS)
