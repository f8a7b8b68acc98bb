"""Held-out examples are never trained on, and a resumed run notices other data."""

import json
import re

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from stand_ins.small_llama import MODEL, chat, tokenizer

import jaxdist as jd

GPT = jd.models.GPT(vocabulary=289, context=64, layers=1, heads=1, width=8)


def numbers(task):
    """The numbers in parentheses in the training rows, and in the held-out rows."""
    words, sets = (
        tokenizer(),
        (task.stream.batch(0)["tokens"], [x["tokens"] for x in task.evaluations["test"].batches()]),
    )
    texts = ("|".join(words.decode_batch(np.concatenate(x).tolist())) for x in sets)
    return [{*map(int, re.findall(r"\((\d+)\)", text))} for text in texts]


@pytest.mark.filterwarnings("ignore:the evaluation leaves out")
def test_no_copy_of_a_held_out_record_is_trained_on(tmp_path):
    texts = [f"({x})" for x in np.random.default_rng(0).integers(100, 500, 400)]
    options = {"tokenizer": tokenizer(), "context": 32, "batch_size": 400, "cache": tmp_path}
    documents, chats = [{"text": x} for x in texts], [{"messages": chat("", x)} for x in texts]
    for model, records in ((MODEL, documents), (GPT, documents), (MODEL, chats)):
        for files in ({"file": records}, {"file": records[:300], "held_out": records[300:]}):
            train, test = numbers(jd.tasks.text(1, model=model, **files, **options))
            assert len(train) > len(test) > 5
            assert not train & test
    with pytest.warns(jd.ResultWarning, match="nothing is evaluated"):
        task = jd.tasks.text(1, model=MODEL, file=documents * 2, **options)
    assert not task.evaluations
    assert task.read[-1].startswith("nothing is evaluated")


def test_different_chats_keep_the_split_of_earlier_releases(tmp_path):
    chats = [{"messages": chat("", f"({i})")} for i in range(50)]
    task = jd.tasks.text(1, model=MODEL, tokenizer=tokenizer(), file=chats, cache=tmp_path)
    assert numbers(task)[1] == {1, 13, 27, 31, 48}


def test_a_held_out_shard_is_neither_named_twice_nor_a_copy(tmp_path):
    for number, token in enumerate([*range(19), 0]):
        np.save(tmp_path / f"{number:02}.npy", np.full(81, token))
    task = jd.tasks.text(1, model=MODEL, tokens=tmp_path / "*", context=8)
    (batch,) = task.evaluations["test"].batches()
    assert batch["tokens"].tolist() == [[token] * 9 for token in range(1, 19)]
    with pytest.raises(jd.Refused, match="05.npy is held out and also among the training files"):
        jd.tasks.text(
            1, model=MODEL, tokens=tmp_path / "*", held_out=tmp_path / "05.npy", context=8
        )


def test_the_digest_of_records_changes_with_any_of_them(tmp_path):
    for model, field, value in (
        (MODEL, "text", str),
        (GPT, "text", str),
        (MODEL, "messages", lambda x: chat("", x)),
    ):
        digests = []
        for number, text in enumerate("aab"):
            records = [
                {field: value(text if i == 50 else str(i)), "id": number} for i in range(150)
            ]
            options = {"tokenizer": tokenizer(), "context": 32, "cache": tmp_path}
            digests.append(jd.tasks.text(1, model=model, file=records, **options).data_digest())
        assert digests[0] == digests[1] != digests[2]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:changed after step 1")
def test_a_resumed_run_notices_one_changed_token(tmp_path):
    def model(params, tokens):
        return jnp.broadcast_to(params, (*tokens.shape, 9))

    tokens, log = np.arange(100_000) % 7, []
    for steps in (1, 2):
        tokens[54_321] = steps
        np.save(file := tmp_path / "a.npy", tokens)
        task = jd.tasks.text(1, model=model, params=np.zeros(9, "f"), tokens=file, context=8)
        task = task._replace(samples=None, predict=None, evaluations={})
        experiment = jd.Experiment(
            algorithm=jd.all_reduce(optax.sgd(0.1)), task=task, steps=steps, workers=1
        )
        jd.train(experiment, tmp_path / "run", resume="force", log=log.append)
    assert re.search("changed after step 1.*: the training data", "\n".join(log))
    assert "in 2 steps the model sees the training data 0.00139 times" in log


def write_numbers(folder, *groups):
    """Writes a file of documents for each group of numbers."""
    for index, group in enumerate(groups):
        records = [json.dumps({"text": f"({number})"}) + "\n" for number in group]
        (folder / f"{index:03}.jsonl").write_text("".join(records))
    return folder / "*.jsonl"


def make_task(model, files, **options):
    options = {"context": 32, "batch_size": 400, "cache": files.parent, **options}
    return jd.tasks.text(1, model=model, tokenizer=tokenizer(), file=files, **options)


@pytest.mark.parametrize("model", [MODEL, GPT], ids=["llama", "gpt"])
def test_a_small_last_file_is_trained_on_and_evaluated(model, tmp_path):
    own = range(900, 950)
    files = write_numbers(tmp_path, range(100, 700), [], own)
    train, test = numbers(make_task(model, files))
    assert len(train & set(own)) > 35
    assert test & set(own)
    assert 50 < len(test) < 70
    assert not train & test


@pytest.mark.parametrize("model", [MODEL, GPT], ids=["llama", "gpt"])
def test_a_last_file_that_fills_no_row_is_trained_on(model, tmp_path):
    for count in range(100, 106):
        files = write_numbers(tmp_path, range(100, 100 + count), [998, 999])
        for held_out in (None, [{"text": "other " * 40}]):
            train, _ = numbers(make_task(model, files, held_out=held_out))
            assert train & {998, 999}


@pytest.mark.parametrize("model", [MODEL, GPT], ids=["llama", "gpt"])
def test_the_end_of_a_file_is_not_evaluated_if_another_file_repeats_it(model, tmp_path):
    files = write_numbers(tmp_path, range(100, 700), range(650, 700, 2))
    train, test = numbers(make_task(model, files))
    assert len(test) > 20
    assert not train & test


def test_files_of_similar_size_keep_the_last_tenth(tmp_path):
    train, test = numbers(
        make_task(MODEL, write_numbers(tmp_path, range(100, 400), range(400, 700)))
    )
    assert max(train) < min(test)


def test_files_that_are_held_out_whole_are_named(tmp_path):
    files = write_numbers(tmp_path, *([number] for number in range(100, 160)))
    with pytest.warns(jd.ResultWarning, match="are not trained on") as caught:
        _, test = numbers(make_task(MODEL, files))
    named = {100 + int(x) for x in re.findall(r"(\d+)\.jsonl", str(caught[0].message))}
    assert len(named & test) >= 4
    with pytest.warns(jd.ResultWarning, match="held out, which is most or all of .*055.jsonl"):
        jd.data.text.load(files, context=8)


def test_paragraphs_and_shards_of_a_small_last_file_are_trained_on(tmp_path):
    files = write_numbers(tmp_path, range(100, 700), range(900, 950))
    task = jd.tasks.text(1, file=files, paragraphs=True, context=32)
    (batch,) = task.evaluations["test"].batches()
    train = set(re.findall(rb"\(9\d\d\)", task.stream.examples["bytes"].tobytes()))
    test = set(re.findall(rb"\(9\d\d\)", batch["bytes"].tobytes()))
    assert len(train) > 35 > len(test) > 0
    assert not train & test

    np.save(tmp_path / "a.npy", np.arange(261))
    np.save(tmp_path / "b.npy", np.arange(262, 283))
    task = jd.tasks.text(1, model=MODEL, tokens=tmp_path / "*.npy", context=2, batch_size=126)
    (batch,) = task.evaluations["test"].batches()
    assert batch["tokens"][:, 0].tolist() == [*range(234, 260, 2), 280]
    assert sorted(task.stream.batch(0)["tokens"][0, :, 0]) == [
        *range(0, 234, 2),
        *range(262, 280, 2),
    ]


@pytest.mark.parametrize("hole", [slice(97_000, None), slice(40_000, 50_000)])
@pytest.mark.parametrize("option", ["tokens", "held_out"])
def test_a_shard_that_was_not_filled_gets_a_warning(option, hole, tmp_path):
    tokens = np.arange(100_000) % 200
    np.save(tmp_path / "full.npy", tokens)
    tokens[hole] = 0
    np.save(tmp_path / "unfilled.npy", tokens)
    files = {"tokens": tmp_path / "full.npy", option: tmp_path / "unfilled.npy"}
    with pytest.raises(jd.Refused, match="unfilled.npy: .* are zero"):
        jd.tasks.text(1, model=MODEL, context=8, **files)
