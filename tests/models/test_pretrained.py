"""Pretrained models: what is written is what is read, here and by transformers."""

import importlib.util
import json
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pytest
from jax.sharding import Mesh
from safetensors.numpy import save_file
from stand_ins import small_gpt
from tokenizers import Tokenizer, models, pre_tokenizers

import jaxdist as jd

IMAGES = np.random.default_rng(0).normal(size=(2, 32, 32, 3)).astype(np.float32)
TOKENS = np.random.default_rng(0).integers(0, 11, (2, 7))
COLOURS = (0.5, 0.4, 0.3), (0.2, 0.3, 0.4)
# Small ones of each family, with what they take.
MODELS = {
    "gpt2": (jd.models.GPT(vocabulary=11, context=8, layers=2, heads=2, width=8), TOKENS),
    "gpt2_with_output_weights": (
        jd.models.GPT(vocabulary=11, context=8, layers=2, heads=2, width=8, tied=False),
        TOKENS,
    ),
    "vit": (
        jd.models.ViT(8, 2, heads=2, width=8, classes=3, class_token=True, epsilon=1e-12),
        IMAGES,
    ),
    "resnet": (jd.models.ResNet(classes=3, norm="frozen_batch"), IMAGES),
}


def logits_of(model, params, inputs):
    return jax.jit(model.apply)({"params": params}, inputs)


def made(name):
    """A model with random parameters, none of them 0 or 1, and its logits."""
    model, inputs = MODELS[name]
    shapes = jax.eval_shape(lambda: model.init(jax.random.key(0), inputs)["params"])
    draw = np.random.default_rng(1)
    params = jax.tree.map(lambda x: draw.normal(0.1, 0.1, x.shape).astype(np.float32), shapes)
    return model, params, logits_of(model, params, inputs)


@pytest.mark.medium
@pytest.mark.parametrize("name", MODELS)
def test_a_saved_model_loads_again(tmp_path, name):
    model, params, logits = made(name)
    of_pictures = not name.startswith("gpt2")
    pixels, classes = (COLOURS, ("würfel", "ball", "cone")) if of_pictures else (None, None)
    jd.models.save_pretrained(tmp_path / "first", model, params, pixels=pixels, classes=classes)
    jd.models.save_pretrained(tmp_path / "model", jd.models.load_pretrained(tmp_path / "first"))
    loaded = jd.models.load_pretrained(tmp_path / "model")
    assert (loaded.model, loaded.tokenizer) == (model, None)
    assert (loaded.pixels, loaded.classes) == (pixels, classes)
    modes = {file.stat().st_mode for file in (tmp_path / "model").iterdir()}
    assert len(modes) == 1, "whoever can read the config can read the weights"
    again = logits_of(loaded.model, loaded.params, MODELS[name][1])
    np.testing.assert_allclose(again, logits, rtol=1e-4, atol=1e-5)


def test_images_get_the_size_that_the_model_takes(tmp_path):
    model, params, _ = made("vit")
    jd.models.save_pretrained(tmp_path, model, params, pixels=COLOURS)
    about = json.loads((tmp_path / "preprocessor_config.json").read_text("utf-8"))
    assert about["size"] == {"height": 32, "width": 32}
    with pytest.raises(jd.Refused, match="expected 3 names, one for each logit"):
        jd.models.save_pretrained(tmp_path, model, params, classes=["one"])


def test_each_device_reads_its_part(tmp_path):
    model, params, _ = made("gpt2")
    jd.models.save_pretrained(tmp_path, model, params)
    mesh = Mesh(np.array(jax.devices()[:4]).reshape(2, 2), ("worker", "fsdp"))
    loaded = jd.models.load_pretrained(tmp_path, mesh=mesh).params
    jax.tree.map(np.testing.assert_array_equal, loaded, params)
    kernel = loaded["blocks"]["mlp_up"]["kernel"]
    assert kernel.addressable_shards[0].data.shape == (2, 4, 32)


def test_a_tokenizer_travels_with_its_model(tmp_path):
    tokenizer = Tokenizer(models.WordLevel({"a": 0, "text": 1, "?": 2}, unk_token="?"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    model, params, _ = made("gpt2")
    jd.models.save_pretrained(tmp_path, model, params, tokenizer)
    assert jd.models.load_pretrained(tmp_path).tokenizer.encode("a new text").ids == [0, 2, 1]


def test_a_tokenizer_in_two_files_is_that_in_one(tmp_path):
    model, params, _ = made("gpt2")
    whole = small_gpt.tokenizer()
    jd.models.save_pretrained(tmp_path, model, params, whole)
    (tmp_path / "tokenizer.json").unlink()
    whole.model.save(str(tmp_path))
    (tmp_path / "added_tokens.json").write_text('{"[B]": 288, "[A]": 287}', "utf-8")
    loaded = jd.models.load_pretrained(tmp_path).tokenizer
    text = f"{small_gpt.TEXT} Größe<|endoftext|>\n"
    assert loaded.encode(f"{text}[A][B]").ids == [*whole.encode(text).ids, 287, 288]
    assert loaded.decode(loaded.encode(text).ids, skip_special_tokens=False) == text
    (tmp_path / "added_tokens.json").write_text('{"[A]": 300}', "utf-8")
    with pytest.raises(jd.Refused, match="gives '\\[A\\]' the number 300: expected 287"):
        jd.models.load_pretrained(tmp_path)


def test_a_text_ends_with_the_token_that_ended_it_before(tmp_path):
    model, params, _ = made("gpt2")
    words = {word: i for i, word in enumerate(["a", "<|endoftext|>", "[END]", "[PAD]"])}
    tokenizer = Tokenizer(models.WordLevel(words, unk_token="a"))

    def saved(model, tokenizer):
        jd.models.save_pretrained(tmp_path, model, params, tokenizer)
        config = json.loads((tmp_path / "config.json").read_text("utf-8"))
        return config["eos_token_id"], config["pad_token_id"]

    assert saved(model, None) == (None, None), "not known"
    assert saved(model, tokenizer) == (1, None)
    chosen = {"eos_token_id": [1, 2], "pad_token_id": 3, "top_k": 5}
    (tmp_path / "generation_config.json").write_text(json.dumps(chosen), "utf-8")
    loaded = jd.models.load_pretrained(tmp_path)
    assert saved(loaded.model, loaded.tokenizer) == ([1, 2], 3)
    assert json.loads((tmp_path / "generation_config.json").read_text("utf-8")) == chosen
    with pytest.warns(UserWarning, match="removed generation_config.json"):
        saved(model, tokenizer)
    assert not (tmp_path / "generation_config.json").exists(), "it is of the earlier model"
    assert hash(loaded.model), "a jitted function can take the model as a static argument"


@pytest.mark.parametrize("renames", [0, 1])
def test_an_interrupted_save_leaves_the_old_or_the_new_model(tmp_path, monkeypatch, renames):
    model, params, _ = made("gpt2")
    jd.models.save_pretrained(tmp_path, model, params)
    others, done, rename = jax.tree.map(lambda x: x + 1, params), [], Path.replace

    def interrupted(file, target):
        if len(done) == renames:
            raise KeyboardInterrupt
        done.append(file)
        return rename(file, target)

    monkeypatch.setattr(Path, "replace", interrupted)
    with pytest.raises(KeyboardInterrupt):
        jd.models.save_pretrained(tmp_path, model, others)
    loaded = jd.models.load_pretrained(tmp_path)
    assert loaded.model == model
    jax.tree.map(np.testing.assert_array_equal, loaded.params, others if renames else params)
    assert {file.name for file in tmp_path.iterdir()} == {"config.json", "model.safetensors"}


@pytest.mark.slow
def test_a_folder_without_a_model_is_rejected_with_a_one_line_error(tmp_path, monkeypatch):
    def refused(message):
        with pytest.raises(jd.Refused, match=message):
            jd.models.load_pretrained(tmp_path)

    refused("config.json cannot be read")
    (tmp_path / "config.json").write_text('{"model_type": "bert"}')
    refused("a model of type bert: expected Llama, .*GPT-2")
    model, params, _ = made("gpt2")
    jd.models.save_pretrained(tmp_path, model, params)
    weights = tmp_path / "model.safetensors"
    weights.write_bytes(weights.read_bytes()[:-9])
    refused("model.safetensors is damaged")
    weights.unlink()
    refused(r"has no \*.safetensors")
    save_file({"transformer.wte.weight": np.ones((11, 8))}, weights)
    refused("has no 'transformer.h.0.ln_1.weight' in its config.json or its weights")
    with pytest.raises(jd.Refused, match="MLP cannot be saved.*GPT"):
        jd.models.save_pretrained(tmp_path, jd.models.MLP(), {})
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    with pytest.raises(
        jd.Refused, match="cannot load nobody/nothing: it is no folder here and not in"
    ):
        jd.models.load_pretrained("nobody/nothing")
    with pytest.raises(jd.Refused, match="neither a folder nor a name"):
        jd.models.load_pretrained("no folder")


def test_weights_that_the_model_would_leave_out_are_rejected(tmp_path):
    model, params, _ = made("gpt2_with_output_weights")
    jd.models.save_pretrained(tmp_path, model, params)
    config = json.loads((tmp_path / "config.json").read_text("utf-8"))

    def refused(message, **changes):
        (tmp_path / "config.json").write_text(json.dumps({**config, **changes}), "utf-8")
        with pytest.raises(jd.Refused, match=message):
            jd.models.load_pretrained(tmp_path)

    refused('lm_head.weight differs.*write "tie_word_embeddings": false', tie_word_embeddings=True)
    refused(r"has transformer.h.1.attn.c_attn.bias, for which the GPT has no", n_layer=1)


GPT2_LOGITS = "transformers.AutoModelForCausalLM.from_pretrained(folder)(inputs).logits"
LOGITS = {
    "gpt2": GPT2_LOGITS,
    "gpt2_with_output_weights": GPT2_LOGITS,
    "vit": "transformers.AutoModelForImageClassification.from_pretrained(folder)(inputs).logits",
    "resnet": "resnet18(load_file(f'{folder}/model.safetensors'), inputs)",
}
READ = """
import json, sys
import numpy as np, torch, transformers
from safetensors.torch import load_file
from torch.nn.functional import batch_norm, conv2d, linear, max_pool2d

def resnet18(t, x):  # by the names that timm gives
    def layer(x, conv, norm, stride, padding):
        x = conv2d(x, t[f"{conv}.weight"], stride=stride, padding=padding)
        statistics = t[f"{norm}.running_mean"], t[f"{norm}.running_var"]
        return batch_norm(x, *statistics, t[f"{norm}.weight"], t[f"{norm}.bias"])
    x = max_pool2d(layer(x, "conv1", "bn1", 2, 3).relu(), 3, 2, 1)
    for block in (f"layer{stage}.{i}." for stage in (1, 2, 3, 4) for i in (0, 1)):
        stride = 2 if f"{block}downsample.0.weight" in t else 1
        y = layer(x, f"{block}conv1", f"{block}bn1", stride, 1).relu()
        y = layer(y, f"{block}conv2", f"{block}bn2", 1, 1)
        if stride == 2:
            x = layer(x, f"{block}downsample.0", f"{block}downsample.1", stride, 0)
        x = (x + y).relu()
    return linear(x.mean((2, 3)), t["fc.weight"], t["fc.bias"])

folder = sys.argv[1]
inputs = torch.tensor(np.load(f"{folder}/inputs.npy"))
inputs = inputs.permute(0, 3, 1, 2) if inputs.ndim == 4 else inputs
with torch.no_grad():
    print(json.dumps((LOGITS).tolist()))
"""


@pytest.mark.slow
@pytest.mark.interop
@pytest.mark.skipif(not importlib.util.find_spec("transformers"), reason="needs the extra interop")
@pytest.mark.parametrize("name", MODELS)
def test_other_libraries_compute_the_same_logits(tmp_path, name):
    model, params, logits = made(name)
    jd.models.save_pretrained(tmp_path, model, params)
    np.save(tmp_path / "inputs.npy", MODELS[name][1])
    program = [sys.executable, "-c", READ.replace("LOGITS", LOGITS[name])]
    done = subprocess.run([*program, str(tmp_path)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    theirs = json.loads(done.stdout.splitlines()[-1])
    np.testing.assert_allclose(theirs, logits, rtol=1e-4, atol=1e-4)
