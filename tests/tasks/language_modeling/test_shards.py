"""Token shards: their formats and faults, their order, their mixtures, and the documents in them."""

import bz2
import gzip
import tracemalloc
from itertools import pairwise

import jax
import numpy as np
import pytest
from stand_ins.small_llama import MODEL, random_params, tokenizer
from tokenizers.processors import TemplateProcessing

import jaxdist as jd
from jaxdist.data.permutation import permuted

COUNTING = np.arange(300, 4301)


def header(magic, version, count):
    return np.array([magic, version, count] + [0] * 253, "<i4").tobytes()


def npy(array, folder):
    np.save(folder / "array.npy", array)
    return (folder / "array.npy").read_bytes()


def task_of(tokens, *, workers=2, vocabulary=50304, **options):
    model = MODEL.clone(vocabulary=vocabulary, special_tokens=type(MODEL.special_tokens)())
    return jd.tasks.text(workers, model=model, tokens=tokens, **{"context": 8, **options})


FORMATS = {
    "16-bit, no header": lambda x, _: x.astype("<u2").tobytes(),
    "32-bit, no header": lambda x, _: x.astype("<u4").tobytes(),
    "64-bit, no header": lambda x, _: x.astype("<i8").tobytes(),
    "16-bit, llm.c": lambda x, _: header(20240520, 1, len(x)) + x.astype("<u2").tobytes(),
    "32-bit, llm.c": lambda x, _: header(20240801, 7, len(x)) + x.astype("<u4").tobytes(),
    "16-bit, NumPy": lambda x, folder: npy(x.astype(">u2"), folder),
    "32-bit, NumPy": lambda x, folder: npy(x.astype(np.int32), folder),
}


@pytest.mark.parametrize("kind", FORMATS)
@pytest.mark.parametrize("vocabulary", [4, 50304, 152000])
def test_an_epoch_has_every_window_once_except_the_held_out_ones(tmp_path, kind, vocabulary):
    tokens = np.random.default_rng(0).integers(0, min(vocabulary, 2 ** int(kind[:2])), 1602)
    for number, part in enumerate(np.split(tokens, 2)):
        (tmp_path / f"train_{number}.bin").write_bytes(FORMATS[kind](part, tmp_path))
    task = task_of(tmp_path / "train_*.bin", vocabulary=vocabulary, batch_size=45)
    assert task.read[0].endswith(f"train_0.bin and 1 more: 1,602 tokens ({kind})")
    windows = [part[i : i + 9].tolist() for part in np.split(tokens, 2) for i in range(0, 800, 8)]
    epochs = [
        np.concatenate([task.stream.batch(2 * e + i)["tokens"] for i in (0, 1)]) for e in (0, 10**8)
    ]
    first, later = (epoch.reshape(-1, 9).tolist() for epoch in epochs)
    assert sorted(first) == sorted(later) == sorted(windows[:180])
    assert windows[:180] != first != later
    assert [
        row for x in task.evaluations["test"].batches() for row in x["tokens"].tolist()
    ] == windows[180:]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (
            FORMATS["16-bit, llm.c"](COUNTING, None)[:-2],
            "is truncated: it ends at byte 9,024, and 4,001 tokens",
        ),
        (FORMATS["16-bit, llm.c"](COUNTING, None)[:100], "is truncated: it ends at byte 100"),
        (FORMATS["16-bit, llm.c"](COUNTING, None) * 2, "is longer than its header says"),
        (COUNTING.astype("<u2").tobytes()[:-1], "is truncated: it ends at byte 8,001"),
        (COUNTING.astype("<u4").tobytes()[:-2], "is truncated: it ends at byte 16,002"),
        (
            (COUNTING + 70000).astype("<u4").tobytes(),
            r"\(32-bit, no header\) has the token 70300 at position 0",
        ),
        (header(20240520, 2, 0), "has version 2"),
        (b"\x93NUMPY\x01\x00", "is truncated or damaged in its header"),
        (gzip.compress(COUNTING.tobytes(), mtime=0), "is compressed with gzip"),
        (b"Once upon a time\n" * 99, "is a text: expected tokens; write file="),
        (b"", "is empty"),
        (bytes(4000), "has only zeros"),
        (COUNTING.astype("<f4").tobytes(), "has numbers of the dtype float32"),
        (np.sin(COUNTING).tobytes(), "has numbers of the dtype float64"),
        (bz2.compress(COUNTING.tobytes()), "is compressed with bzip2"),
        (("Il était une fois" * 99).encode("cp1252"), "is a text"),
        (("Once upon a time" * 99).encode("utf-16"), "is a text"),
        (COUNTING[:16].astype("<u2").tobytes(), "has 16 tokens, too few for context=8"),
    ],
    ids=lambda x: x if isinstance(x, str) else "",
)
def test_a_damaged_shard_is_named(tmp_path, content, message):
    (tmp_path / "a.bin").write_bytes(content)
    with pytest.raises(jd.Refused, match=f"a.bin {message}"):
        task_of(tmp_path / "a.bin")


def test_a_token_outside_the_vocabulary_is_named_with_its_place(tmp_path):
    tokens = np.ones(40_000, np.int32)
    tokens[30_001] = -100
    np.save(tmp_path / "a.npy", tokens)
    task = task_of(tmp_path / "a.npy", context=128, batch_size=200)
    with pytest.raises(
        jd.Refused, match=r"a.npy .* the token -100 at position 30,001: expected 0 to 50303"
    ):
        task.stream.batch(0)


@pytest.mark.parametrize("name", ["a.bin", "a.npy"])
@pytest.mark.parametrize(
    "options", [{}, {"model": MODEL}, {"model": MODEL, "tokenizer": tokenizer()}]
)
def test_a_token_file_as_text_gets_a_message_that_names_tokens(tmp_path, name, options):
    kind = "16-bit, NumPy" if name == "a.npy" else "16-bit, no header"
    (tmp_path / name).write_bytes(FORMATS[kind](COUNTING, tmp_path))
    with pytest.raises(jd.Refused, match=f"holds tokens and no text: write tokens='.*{name}'"):
        jd.tasks.text(2, file=tmp_path / name, **options)


def test_a_host_of_many_reads_its_rows_of_a_terabyte_without_an_index(tmp_path, monkeypatch):
    monkeypatch.setattr("jaxdist.tasks.language_modeling.corpus._check_filled", lambda _: None)
    with (tmp_path / "a.bin").open("wb") as file:
        file.write(COUNTING.astype("<u2").tobytes())
        file.truncate(1 << 40)  # a sparse file
    task_of(tmp_path / "a.bin", test_windows=1)  # imports
    tracemalloc.start()
    stream = task_of(
        tmp_path / "a.bin", workers=256, context=128, batch_size=64, test_windows=1
    ).stream
    mine = stream.batch(2**31, workers=[200], examples=slice(8, 16))["tokens"]
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert mine.shape == (1, 8, 129)
    assert peak < 1e6, "the batch of all workers alone has 8 MB"


def test_a_mixture_has_its_weights_for_every_worker_and_any_part_of_a_batch_is_the_same(tmp_path):
    for number in range(3):
        np.save(tmp_path / f"{number}.npy", COUNTING + 10_000 * number)
    weights = {tmp_path / f"{number}.npy": weight for number, weight in enumerate((2, 1, 1))}
    stream = task_of(weights, batch_size=2).stream
    starts = np.stack([stream.batch(step)["tokens"][..., 0] for step in range(100)])
    assert np.bincount(starts.ravel() // 10_000).tolist() == [200, 100, 100]
    assert len(np.unique(starts)) == 400, "no window comes twice in an epoch of its source"
    assert np.abs((starts < 10_000).mean(0) - 0.5).max() < 0.15
    part = stream.batch(7, workers=[1], examples=slice(1, 2))["tokens"]
    np.testing.assert_array_equal(part, stream.batch(7)["tokens"][1:, 1:])
    other = task_of(weights, workers=4, batch_size=1).stream
    np.testing.assert_array_equal(
        other.batch(7)["tokens"].ravel(), stream.batch(7)["tokens"].ravel()
    )
    with pytest.raises(jd.Refused, match="expected a positive weight for each pattern"):
        task_of({tmp_path / "0.npy": 0})
    with pytest.raises(jd.Refused, match="1.npy is held out and also among the training files"):
        task_of(tmp_path / "*.npy", held_out=tmp_path / "1.npy")


def test_each_site_visits_all_of_its_rows_in_an_order_of_its_own(tmp_path):
    np.save(tmp_path / "a.npy", COUNTING[:81])
    np.save(tmp_path / "b.npy", COUNTING[100:109])
    task = task_of(
        tmp_path / "a.npy", held_out=tmp_path / "b.npy", workers=4, batch_size=5, sites=2
    )
    north, south = task.stream.batch(0)["tokens"][..., 0].reshape(2, -1).tolist()
    assert sorted(north) == sorted(south) == [*range(300, 380, 8)]
    assert north != south
    assert [x["tokens"].tolist() for x in task.evaluations["test"].batches()] == [
        [[*range(400, 409)]]
    ]


@pytest.mark.parametrize("count", [1, 2, 17, 1000])
def test_the_order_of_an_epoch_is_a_permutation_without_a_trend(count):
    order = permuted(np.arange(count), count, 0, 1)
    assert sorted(order.tolist()) == [*range(count)]
    assert count < 1000 or abs(np.corrcoef(order[1:], order[:-1])[0, 1]) < 0.1


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:nothing is evaluated")
def test_the_loss_of_packed_documents_is_that_of_each_alone(tmp_path):
    """Every document begins with the token that Llama's tokenizers put before a text."""
    words, params = tokenizer(), random_params(MODEL)
    words.special_tokens_map = {"eos_token": "<|endoftext|>"}
    words.post_processor = TemplateProcessing(
        "<|im_start|> $A", special_tokens=[("<|im_start|>", 287)]
    )
    (tmp_path / "a.jsonl").write_text('{"text": "It was"}\n{"text": "the best of"}\n' * 20)
    task = jd.tasks.text(
        1, model=MODEL, tokenizer=words, file=tmp_path / "a.jsonl", context=16, cache=tmp_path
    )
    row = task.stream.batch(0)["tokens"][0, 0]
    begins = [0, *(i for i in range(1, 16) if row[i] in (0, 287)), 16]
    assert len(begins) > 4
    assert (row[1:][row[:-1] == 0] == 287).all()
    apply, losses = jax.jit(MODEL.apply), []
    for begin, end in pairwise(begins):
        logits = np.float64(
            apply({"params": params}, np.roll(row[None, :16], -begin))[0, : end - begin]
        )
        right = logits[np.arange(end - begin), row[begin + 1 : end + 1]]
        losses += [*(np.logaddexp.reduce(logits, -1) - right)]
    loss, _ = jax.jit(task.loss_fn)(params, {"tokens": row[None]}, jax.random.key(0))
    assert loss == pytest.approx(np.mean(losses), rel=1e-5)


def test_rows_run_through_short_shards_and_stay_inside_of_long_ones(tmp_path):
    for name, cuts, starts, unused in (
        ("short", [3, 3, 9, 40], range(300, 500, 8), 3),
        ("long", [100], [*range(300, 396, 8), *range(400, 496, 8)], 10),
    ):
        for number, part in enumerate(np.split(COUNTING[:204], cuts)):
            np.save(tmp_path / f"{name}{number}.npy", part)
        task = task_of(tmp_path / f"{name}*", workers=1, batch_size=len(starts) - 2)
        (test,) = task.evaluations["test"].batches()
        rows = sorted(task.stream.batch(0)["tokens"][0].tolist()) + test["tokens"].tolist()
        assert rows == [[*range(x, x + 9)] for x in starts]
        assert task.read[1].startswith(f"{unused} tokens at the ends of files")
