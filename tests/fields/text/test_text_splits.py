"""Held-out examples are never trained on, and a resumed run notices other data."""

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


def test_no_copy_of_a_held_out_record_is_trained_on(tmp_path):
    texts = [f"({x})" for x in np.random.default_rng(0).integers(100, 500, 400)]
    options = {"tokenizer": tokenizer(), "context": 32, "batch_size": 400, "cache": tmp_path}
    documents, chats = [{"text": x} for x in texts], [{"messages": chat("", x)} for x in texts]
    for model, records in ((MODEL, documents), (GPT, documents), (MODEL, chats)):
        for files in ({"file": records}, {"file": records[:300], "held_out": records[300:]}):
            train, test = numbers(jd.tasks.text(1, model=model, **files, **options))
            assert len(train) > len(test) > 5
            assert not train & test
    task = jd.tasks.text(1, model=MODEL, file=documents * 2, **options)
    assert not task.evaluations
    assert task.read[-1].startswith("nothing is evaluated")


def test_different_chats_keep_the_split_of_earlier_releases(tmp_path):
    chats = [{"messages": chat("", f"({i})")} for i in range(50)]
    task = jd.tasks.text(1, model=MODEL, tokenizer=tokenizer(), file=chats, cache=tmp_path)
    assert numbers(task)[1] == {1, 13, 27, 31, 48}


def test_a_held_out_shard_is_neither_named_twice_nor_a_copy(tmp_path):
    for number, token in enumerate([*range(19), 0]):
        np.save(tmp_path / f"{number:02}.npy", np.full(9, token))
    task = jd.tasks.text(1, model=MODEL, tokens=tmp_path / "*", context=8)
    assert [x["tokens"].tolist() for x in task.evaluations["test"].batches()] == [[[18] * 9]]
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
        jd.train(experiment, tmp_path / "run", log=log.append)
    assert re.search("changed after step 1.*: the training data", "\n".join(log))
    assert "in 2 steps the model sees the training data 0.00139 times" in log
