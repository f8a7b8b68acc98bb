"""Texts are mixed by weights, and each held-out file, or any other, gets a figure of its own."""

import json
import re

import jax
import numpy as np
import pytest
import runs
from scipy.special import log_softmax
from stand_ins.small_llama import MODEL, chat, random_params, tokenizer
from support.source_tree import ROOT

import jaxdist as jd
from jaxdist.cli.main import main
from jaxdist.run.config import config_module
from jaxdist.tasks.pooling import pooling_of

CONFIG = ROOT / "configs" / "language_model.py"
BYTES = jd.models.Llama(vocabulary=256, layers=1, heads=1, kv_heads=1, width=8, hidden=8)
LETTERS = {"own": "ab", "general": "yz", "first": "cd", "second": "ef"}
pytestmark = pytest.mark.usefixtures("standard_promotion")


@pytest.fixture(autouse=True)
def texts(tmp_path, monkeypatch):
    """Files in the working directory, each of which has two letters of its own."""
    monkeypatch.chdir(tmp_path)
    for seed, (name, letters) in enumerate(LETTERS.items()):
        text = "".join(np.random.default_rng(seed).choice([*letters], 1601))
        (tmp_path / f"{name}.txt").write_text(text)


def name_rows(rows):
    names = {ord(letter): name for name, letters in LETTERS.items() for letter in letters}
    return [names[row[0]] for row in rows.reshape(-1, rows.shape[-1])]


def read_rows(evaluation):
    return np.concatenate([jax.tree.leaves(batch)[-1] for batch in evaluation.batches()])


@pytest.mark.parametrize("model", [BYTES, jd.models.GPT(256, 16, 1, 1, 8)], ids=["llama", "gpt"])
def test_each_step_has_the_texts_in_the_ratio_of_their_weights(model):
    task = jd.tasks.text(model=model, context=16, file={"own.txt": 7, "general.txt": 1})
    for step in range(3):
        assert sorted(name_rows(task.stream.batch(step)["tokens"])) == ["general"] + ["own"] * 7

    trained = {bytes(x) for step in range(100) for x in task.stream.batch(step)["tokens"]}
    for name in ("own", "general"):
        rows = read_rows(task.evaluations[f"test_{name}"])
        assert {*name_rows(rows)} == {name}
        assert not trained & {*map(bytes, rows)}


def test_all_rows_of_a_mixture_have_segments_if_one_text_needs_them(tmp_path):
    words = tokenizer()
    (tmp_path / "marked.jsonl").write_text(
        "".join(f'{{"text": "{i} {words.id_to_token(1)} {i}"}}\n' for i in range(200))
    )
    options = {"model": MODEL, "tokenizer": words, "context": 16, "end_token": 1, "cache": tmp_path}
    batch = jd.tasks.text(file={"marked.jsonl": 1, "own.txt": 1}, **options).stream.batch(0)
    is_plain = ~(batch["tokens"] == 1).any(1)
    assert is_plain.sum() == 4
    assert (batch["segments"][is_plain] == 1).all()
    assert (batch["segments"][~is_plain, -1] > 1).all()


@pytest.mark.parametrize(
    ("file", "message"),
    [
        ({"own.txt": 1, "general.txt": 0}, "a positive weight for each pattern"),
        ({"*.txt": 1, "general.txt": 1}, "general.txt has two weights"),
    ],
)
def test_wrong_weights_are_rejected(file, message):
    with pytest.raises(jd.Refused, match=message):
        jd.tasks.text(model=BYTES, context=16, file=file)


def test_a_held_out_file_is_compared_with_every_text_of_a_mixture(tmp_path):
    (tmp_path / "copy.txt").write_text((tmp_path / "general.txt").read_text()[100:])
    with pytest.raises(jd.Refused, match="passages of copy.txt are also in the training data"):
        jd.tasks.text(
            model=BYTES, context=16, file={"own.txt": 7, "general.txt": 1}, held_out="copy.txt"
        )


def test_each_held_out_file_has_an_evaluation_that_no_site_shares(tmp_path):
    (tmp_path / "short.txt").write_text("mn")
    options = {"model": BYTES, "context": 16, "file": "own.txt"}
    options["held_out"] = ["first.txt", "second.txt", "short.txt"]
    task = jd.tasks.text(**options)
    assert [*task.evaluations] == ["test", "test_first", "test_second"]
    assert {*name_rows(read_rows(task.evaluations["test_second"]))} == {"second"}
    assert any(line.startswith("short.txt gets no figure") for line in task.read)
    sums = {"loss": 1.0, "windows": 1}
    assert pooling_of(task.evaluations["test_first"], sums).summarize(sums)[1] == {}


def test_held_out_shards_and_chats_have_evaluations_of_their_own(tmp_path):
    for token, name in enumerate(["train", "first", "second"], 1):
        np.save(f"{name}.npy", np.full(200, token))
        records = [{"messages": chat(name, str(i))} for i in range(10 * token)]
        (tmp_path / f"{name}.jsonl").write_text("\n".join(map(json.dumps, records)))

    options = {"model": MODEL, "context": 32}
    task = jd.tasks.text(tokens="train.npy", held_out=["first.npy", "second.npy"], **options)
    assert (read_rows(task.evaluations["test_second"]) == 3).all()
    assert (read_rows(task.evaluate_file("train.npy")) == 1).all()

    options |= {"tokenizer": tokenizer(), "cache": tmp_path}
    task = jd.tasks.text(file="train.jsonl", held_out=["first.jsonl", "second.jsonl"], **options)
    for name, evaluation in [
        ("second", task.evaluations["test_second"]),
        ("train", task.evaluate_file("train.jsonl")),
    ]:
        rows = np.concatenate([batch["tokens"] for batch in evaluation.batches()])
        text = "".join(tokenizer().decode_batch(rows.tolist()))
        assert {*re.findall("train|first|second", text)} == {name}


def compute_perplexity(params, file):
    rows = np.lib.stride_tricks.sliding_window_view(np.load(file), 9)[::8]
    logits = np.float64(MODEL.apply({"params": params}, rows[:, :-1]))
    return np.exp(-np.take_along_axis(log_softmax(logits, -1), rows[:, 1:, None], -1).mean())


@pytest.mark.slow
@pytest.mark.essential
def test_a_run_and_the_command_give_the_perplexity_of_each_file_and_of_the_base_model(
    tmp_path, capsys
):
    base = random_params(MODEL)
    jd.models.save_pretrained("model", MODEL, base)
    for seed, name in enumerate(["train", "first", "second", "other"]):
        np.save(f"{name}.npy", np.random.default_rng(seed).integers(10, 50 * (seed + 1), 65))
    flags = "--model model --tokens train.npy --held-out first.npy second.npy --context 8 --steps 3"
    flags += " --workers 1 --learning-rate 0.01 --workdir run"
    assert main(["train", str(CONFIG), *flags.split()]) == 0
    trained = jd.load_model("run").params

    last = runs.lines(tmp_path / "run")[-1]
    capsys.readouterr()
    assert main(["eval", "run", "--file", "other.npy"]) == 0
    printed = dict(re.findall(r"file (perplexity(?: before)?) +([\d.]+)", capsys.readouterr().out))
    for metric, params in [("perplexity", trained), ("perplexity_before", base)]:
        for name in ("first", "second"):
            expected = compute_perplexity(params, f"{name}.npy")
            assert last[f"test_{name}/{metric}"] == pytest.approx(expected, rel=1e-4)
        expected = compute_perplexity(params, "other.npy")
        assert float(printed[metric.replace("_", " ")]) == pytest.approx(expected, rel=1e-3)

    jd.models.save_pretrained("tuned", MODEL, trained)
    (tmp_path / "tuned/model.safetensors").replace("model/model.safetensors")
    assert main(["eval", "run", "--file", "other.npy"]) == 0
    figures = re.findall(r"file (perplexity(?: before)?) +([\d.]+)", capsys.readouterr().out)
    assert figures == [("perplexity", printed["perplexity"])]


@pytest.mark.parametrize("paragraphs", [False, True])
def test_a_model_of_bytes_evaluates_any_text_that_fills_a_row(paragraphs, tmp_path):
    task = jd.tasks.text(file="own.txt", paragraphs=paragraphs)
    rows = np.concatenate([batch["bytes"] for batch in task.evaluate_file("first.txt").batches()])
    assert {*name_rows(rows[:, 1:])} == {"first"}
    (tmp_path / "short.txt").write_text("mn")
    if not paragraphs:
        with pytest.raises(jd.Refused, match="short.txt fills no row"):
            task.evaluate_file("short.txt")


def test_the_recipe_continues_all_weights_with_one_bit_messages():
    jd.models.save_pretrained("model", MODEL, random_params(MODEL), tokenizer=tokenizer())
    options = {"file": ("own.txt", "general.txt"), "weights": (7, 1), "context": 8, "steps": 60}
    options |= {"site": 0, "sites": 2, "folder": "shared"}
    experiment = config_module.load(CONFIG).experiment(recipe="continued", model="model", **options)
    outer = experiment.algorithm.outer_step
    assert (outer.delay, experiment.task.frozen) == (14, ())
    assert "sign" in repr(experiment.joint.compressor)
    assert [*experiment.task.evaluations] == ["test", "test_own", "test_general"]
    with pytest.raises(jd.Refused, match="too few layers; write --fragments 1"):
        config_module.load(CONFIG).experiment(
            recipe="continued", model="model", fragments=5, **options
        )
