"""An export keeps what training has not changed, and a model is checked before its weights come."""

import json
import shutil
import types
import unittest.mock

import huggingface_hub
import pytest
import tokenizers
from stand_ins import small_llama

import jaxdist as jd
from jaxdist.models import pretrained

SIDE_FILES = {"tokenizer.model": b"\xff scores", "LICENSE.txt": b"Terms\r\n", "merges.txt": b"a b"}


def read_json(file):
    return json.loads(file.read_text())


def read_side_files(folder):
    return {name: (folder / name).read_bytes() for name in SIDE_FILES if (folder / name).exists()}


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    folder = tmp_path_factory.mktemp("original")
    params = small_llama.random_params(small_llama.MODEL)
    jd.models.save_pretrained(folder, small_llama.MODEL, params, small_llama.tokenizer())
    more = {"initializer_range": 0.04, "dtype": "bfloat16", "_name_or_path": "models/base"}
    (folder / "config.json").write_text(json.dumps(read_json(folder / "config.json") | more))
    for name, content in SIDE_FILES.items():
        (folder / name).write_bytes(content)
    return folder


@pytest.mark.parametrize("through_a_run", [False, True])
def test_an_export_has_the_config_and_the_side_files_of_its_source(
    original, tmp_path, through_a_run
):
    loaded = jd.models.load_pretrained(original)
    if through_a_run:
        metadata = json.loads(json.dumps(pretrained.about(loaded.model, loaded.tokenizer)))
        loaded = types.SimpleNamespace(metadata=metadata, params=loaded.params)
    jd.models.save_pretrained(tmp_path, loaded)

    assert read_side_files(tmp_path) == SIDE_FILES
    expected = read_json(original / "config.json")
    del expected["dtype"], expected["_name_or_path"]
    assert read_json(tmp_path / "config.json") == expected
    added = read_json(tmp_path / "tokenizer_config.json")["added_tokens_decoder"]
    assert added[str(small_llama.END)]["content"] == "<|im_end|>"
    assert added[str(small_llama.END)]["special"]


def test_the_files_of_another_vocabulary_are_neither_carried_nor_left(original, tmp_path):
    loaded = jd.models.load_pretrained(original)
    jd.models.save_pretrained(tmp_path, loaded)
    other = tokenizers.Tokenizer(tokenizers.models.BPE({"a": 0}, []))
    with pytest.warns(jd.ResultWarning, match="removed tokenizer.model, merges.txt of the earlier"):
        jd.models.save_pretrained(tmp_path, loaded._replace(tokenizer=other))
    assert [*read_side_files(tmp_path)] == ["LICENSE.txt"]


def test_the_metadata_of_a_run_cannot_name_a_file_outside_of_the_export(original):
    stored = pretrained.about(jd.models.load_pretrained(original).model, None)["source"]
    content = stored["files"]["LICENSE.txt"]
    stored["files"] = dict.fromkeys(["LICENSE/../../x", "model.py", "NOTICE"], content)
    assert [*pretrained.source_files.from_json(stored).files] == ["NOTICE"]


def test_a_gpt_has_the_context_under_the_name_that_llama_cpp_reads(tmp_path):
    model = jd.models.GPT(vocabulary=4, context=8, layers=1, heads=2, width=8)
    jd.models.save_pretrained(tmp_path, model, small_llama.random_params(model))
    assert read_json(tmp_path / "config.json")["n_ctx"] == 8


REPOSITORY = (
    *("config.json", "model.safetensors", "additional_chat_templates/tool_use.jinja"),
    *("checkpoint-9/model.safetensors", "checkpoint-9/tokenizer.json", "consolidated.safetensors"),
)


@pytest.fixture
def hub(original, tmp_path, monkeypatch):
    """A hub with one model, whose cache is `hub.folder`; it notes what is asked of it."""
    hub = types.SimpleNamespace(folder=tmp_path / "cache", patterns=[], lacks=None)
    shutil.copytree(original, hub.folder)

    def download(name, *, allow_patterns, ignore_patterns, revision):
        if name == "some/gated":
            raise huggingface_hub.errors.GatedRepoError("gated", response=unittest.mock.Mock())
        chosen = huggingface_hub.utils.filter_repo_objects(
            REPOSITORY, allow_patterns=allow_patterns, ignore_patterns=ignore_patterns
        )
        hub.fetched = list(chosen)
        if hub.lacks in allow_patterns:
            raise huggingface_hub.errors.LocalEntryNotFoundError("offline")
        hub.patterns += allow_patterns
        return str(hub.folder)

    monkeypatch.setattr(huggingface_hub, "snapshot_download", download)
    return hub


@pytest.mark.parametrize(
    ("change", "words"),
    [({"model_type": "gemma"}, "of type gemma"), ({"hidden_act": "relu"}, "hidden_act='relu'")],
)
def test_an_unsupported_model_is_rejected_before_its_weights_are_downloaded(hub, change, words):
    config = hub.folder / "config.json"
    config.write_text(json.dumps(read_json(config) | change))
    with pytest.raises(jd.Refused, match=words):
        jd.models.load_pretrained("some/model")
    assert "*.json" in hub.patterns
    assert "*.safetensors" not in hub.patterns


@pytest.mark.parametrize("lacks", [None, "tokenizer.model"])
def test_side_files_are_downloaded_but_an_offline_cache_works_without_them(hub, lacks):
    hub.lacks = lacks
    assert jd.models.load_pretrained("some/model").model == small_llama.MODEL
    assert ("tokenizer.model" in hub.patterns) == (lacks is None)
    assert "*.safetensors" in hub.patterns


def test_a_download_leaves_out_copies_of_the_weights(hub):
    jd.models.load_pretrained("some/model")
    assert hub.fetched == list(REPOSITORY[:3])


def test_a_gated_model_gets_the_advice_to_log_in(hub):
    with pytest.raises(jd.Refused, match="is gated: accept its terms .* `hf auth login`"):
        jd.models.load_pretrained("some/gated")
