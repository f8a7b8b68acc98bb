"""The commands of the guides on language models and on DPO, with a tiny model in place of SmolLM2."""

import re
import shlex
from pathlib import Path

import jax
import numpy as np
import pytest
import runs
from stand_ins.small_llama import MODEL, TEMPLATE, chat, random_params, tokenizer, write_chats
from support.pages import blocks
from support.source_tree import ROOT

import jaxdist as jd
from jaxdist.cli import main

pytestmark = pytest.mark.slow
PAGE = (ROOT / "docs/training/language_models.md").read_text("utf-8")
PARAMS = random_params(MODEL)


def commands(section, page=PAGE):
    """The arguments of the `jaxdist` commands in a section, with absolute paths."""
    code = next(
        x.code for x in blocks(page.split(f"\n## {section}\n")[1]) if "jaxdist train" in x.code
    )
    code = code.replace("\\\n", "").replace(" &\n", "\n")
    code = code.replace("HuggingFaceTB/SmolLM2-135M-Instruct", "model").replace(
        "configs/", f"{ROOT}/configs/"
    )
    code = re.sub(r"(--(?:model|file|held-out|folder|workdir) )", rf"\1{Path.cwd()}/", code)
    return [shlex.split(line)[1:] for line in code.splitlines() if line.startswith("jaxdist ")]


@pytest.fixture
def folder(tmp_path, monkeypatch, standard_promotion):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    jd.models.save_pretrained("model", MODEL, PARAMS, tokenizer())
    for name, answer in {
        "chats": "A pirate.",
        "north": "Ahoy!",
        "south": "It was the best.",
    }.items():
        write_chats(tmp_path / f"{name}.jsonl", [chat(f"Who is {i}?", answer) for i in range(40)])
    return tmp_path


def assert_exported(run):
    """The folder `tuned` has the model of a run with LoRA merged in, and the template."""
    tuned, trained = jd.models.load_pretrained("tuned"), jd.load_model(run).params
    assert (tuned.model, tuned.tokenizer.chat_template) == (MODEL, TEMPLATE)
    lora, kernel = trained["lora"]["blocks"]["mlp_up"], PARAMS["blocks"]["mlp_up"]["kernel"]
    added = 2 * np.asarray(lora["a"]) @ np.asarray(lora["b"])
    assert np.abs(added).max() > 1e-3
    np.testing.assert_allclose(
        tuned.params["blocks"]["mlp_up"]["kernel"], kernel + added, atol=1e-6
    )


@pytest.mark.essential
@pytest.mark.interop
def test_one_host_goes_from_chats_to_a_model_that_transformers_opens(folder, capsys):
    pytest.importorskip("transformers", reason="needs the extra interop")
    train, export = commands("Fine-tuning on one host")
    assert main.main([*train, "--peak-flops", "1e11"]) == 0 == main.main(export), (
        capsys.readouterr().err
    )
    last = runs.lines(folder / "runs" / "chat")[-1]
    assert last["test/perplexity"] < 0.9 * last["test/perplexity_before"]
    assert last["tokens_per_second"] == pytest.approx(128 * last["examples_per_second"], rel=1e-3)
    assert last["mfu"] > 0
    assert (
        "?<|im_end|>\n<|im_start|>assistant\n"
        in (folder / "runs/chat/samples/text.txt").read_text()
    )
    assert_exported("runs/chat")
    assert jd.load_model("tuned").step == 40
    names = {}
    exec(next(block.code for block in blocks(PAGE) if "from transformers" in block.code), names)
    assert "<|im_start|>user\nWho are you?<|im_end|>" in capsys.readouterr().out
    tokens = names["inputs"]["input_ids"]
    expected = jd.load_model("runs/chat").predict(
        np.int32(np.pad(tokens, ((0, 0), (0, 128 - tokens.shape[1]))))
    )
    logits = names["model"](tokens).logits.detach().numpy()
    np.testing.assert_allclose(logits, np.asarray(expected)[:, : tokens.shape[1]], atol=1e-4)


@pytest.mark.essential
@pytest.mark.processes
def test_two_sites_with_their_own_chats_end_with_one_model(folder):
    *sites, export = commands("Fine-tuning on two sites")
    for process in [runs.start(*site, XDG_CACHE_HOME=str(folder)) for site in sites]:
        code, _, err = runs.ended(process, seconds=400)
        assert code == 0, err
    jax.tree.map(
        np.testing.assert_array_equal,
        *(jd.load_model(f"runs/{x}").params for x in ("north", "south")),
    )
    for site in ("north", "south"):
        last = runs.lines(folder / "runs" / site)[-1]
        assert last["test/perplexity"] < last["test/perplexity_before"]
    assert main.main([*export, "--transformers"]) == 0
    assert not (folder / "tuned" / "params.jaxdist").exists()
    assert_exported("runs/north")


@pytest.mark.essential
@pytest.mark.processes
def test_two_sites_learn_the_preferences_of_both(folder, capsys):
    page = (ROOT / "docs/training/preferences.md").read_text("utf-8")
    exec(next(block.code for block in blocks(page) if "write_text" in block.code), {})
    *sites, evaluate, export = commands("On two sites", page)
    # The small model has a token for almost every character.
    sites = [[{"32": "128"}.get(word, word) for word in site] for site in sites]
    for process in [runs.start(*site, XDG_CACHE_HOME=str(folder)) for site in sites]:
        code, _, err = runs.ended(process, seconds=400)
        assert code == 0, err
    for site in ("north", "south"):
        assert runs.lines(folder / "runs" / site)[-1]["test/reward_margin"] > 0
    assert main.main(evaluate) == 0 == main.main(export)
    assert float(re.search(r"reward.margin +(\S+)", capsys.readouterr().out)[1]) > 0
    assert jd.models.load_pretrained("tuned").model == MODEL
