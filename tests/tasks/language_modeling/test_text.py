"""Language modelling on bytes: windows that cover a text once, and a metric that can be checked by hand."""

import tracemalloc

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import jaxdist as jd
from jaxdist.models import GPT
from jaxdist.tasks.language_modeling import text
from jaxdist.tasks.language_modeling.text_samples import written

TINY = GPT(vocabulary=256, context=8, layers=1, heads=1, width=8)


@pytest.fixture
def file(tmp_path):
    (tmp_path / "text").write_bytes(bytes(range(97, 123)) * 40)
    return tmp_path / "text"


def test_each_byte_of_a_set_is_predicted_once_and_none_of_the_other(file):
    content = file.read_bytes()
    loaded = text.load(file, context=8)
    cut = len(content) * 9 // 10
    for windows, part in ((loaded.train, content[:cut]), (loaded.test, content[cut:])):
        assert windows.shape[1:] == (9,)
        predicted = windows[:, 1:].tobytes()
        assert part[1:].startswith(predicted)
        assert len(part) - 1 - len(predicted) < 8, "only a rest that fills no window is dropped"
        np.testing.assert_array_equal(windows[:-1, -1], windows[1:, 0])


def test_paragraphs_are_padded_and_each_of_their_bytes_is_predicted_once(tmp_path):
    parts = [b"a" * 3, b"b" * 17, b"c" * 8, b"d" * 9] * 30
    (tmp_path / "text").write_bytes(b"\n\n".join(parts))
    windows = text.load(tmp_path / "text", context=8, paragraphs=True).train
    assert windows.shape[1:] == (9,)
    predicted = windows[:, 1:].tobytes().replace(b"\0", b"").split(b"\n")
    assert predicted[:6] == [*parts[:4], *parts[:2]]
    assert bytes(windows[0]) == b"\naaa\n\0\0\0\0"


@pytest.mark.slow
def test_the_loss_of_paragraphs_is_the_mean_over_all_their_bytes(tmp_path):
    """Of all workers, who have different numbers of bytes."""
    (tmp_path / "text").write_bytes(b"\n\n".join([b"a" * 3, b"b" * 17, b"c" * 8, b"d" * 9] * 30))
    windows = len(text.load(tmp_path / "text", context=8, paragraphs=True).train)
    task = jd.tasks.text(
        2, model=TINY, file=tmp_path / "text", paragraphs=True, batch_size=windows // 2
    )
    params = jax.jit(task.init)(jax.random.key(0))
    epoch = task.stream.batch(0)
    counts = (epoch["bytes"][..., 1:] != 0).sum((1, 2))
    assert counts[0] != counts[1]
    losses = [
        task.loss_fn(params, jax.tree.map(lambda x, i=i: x[i], epoch), None)[0] for i in (0, 1)
    ]
    tokens = np.concatenate(epoch["bytes"]).astype(np.int32)
    logits = np.float64(task.predict(params, tokens[:, :-1]))
    probabilities = np.exp(logits) / np.exp(logits).sum(-1, keepdims=True)
    right = np.take_along_axis(probabilities, tokens[:, 1:, None], -1)[..., 0]
    expected = -np.log(right[tokens[:, 1:] != 0]).mean()
    np.testing.assert_allclose(np.mean(losses), expected, rtol=1e-5)


def test_several_files_are_joined_in_order(tmp_path):
    for name in "ab":
        (tmp_path / name).write_text(name * 20)
    loaded = text.load([tmp_path / "a", tmp_path / "b"], context=1)
    assert bytes(loaded.train[:, 1]).decode() == "a" * 19 + "\n" + "b" * 15


def test_the_default_text_repeats_no_paragraph():
    """Otherwise the test set would be in the training set: some topics contain others."""
    loaded = text.load(context=1)
    content = b"".join([loaded.train[:, 1].tobytes(), loaded.test.tobytes()])
    paragraphs = loaded.train[:, 1].tobytes().split(b"\n\n")
    assert len(content) > 300_000
    assert len({*paragraphs}) == len(paragraphs)


@pytest.mark.medium
def test_bits_per_byte_are_those_of_the_probabilities_of_the_held_out_bytes(file):
    task = jd.tasks.text(2, model=TINY, file=file)
    params = jax.jit(task.init)(jax.random.key(0))
    evaluation = task.evaluations["test"]
    (batch,) = evaluation.batches()
    tokens = batch["bytes"].astype(np.int32)

    @jax.jit
    def all_three(params):
        logits = task.predict(params, tokens[:, :-1])
        return evaluation.measure(params, batch, None), logits, task.loss_fn(params, batch, None)[0]

    sums, logits, loss = jax.device_get(all_three(params))
    reached = evaluation.compute(sums)
    probabilities = np.exp(np.float64(logits))
    probabilities /= probabilities.sum(-1, keepdims=True)
    right = np.take_along_axis(probabilities, tokens[:, 1:, None], -1)
    assert reached == {"bits_per_byte": pytest.approx(-np.log2(right).mean(), rel=1e-5)}
    assert reached["bits_per_byte"] == pytest.approx(8, abs=0.2), "an untrained model knows nothing"
    assert loss / np.log(2) == pytest.approx(reached["bits_per_byte"], rel=1e-5)


def test_each_byte_that_is_written_follows_from_the_last_bytes_of_the_context():
    def logits(params, tokens):
        """In place of a model: the next byte follows from the sum of all bytes in the window."""
        return 1000.0 * jax.nn.one_hot(97 + jnp.cumsum(tokens, axis=1) % 7, 256)

    expected = [ord("\n")]
    for _ in range(9):
        expected.append(97 + sum(expected[-4:]) % 7)
    letters = written(logits, {}, jax.random.key(0), context=4, length=9)
    assert letters == bytes(expected[1:]).decode()


def test_invalid_training_data_is_rejected(tmp_path, file):
    with pytest.raises(jd.Refused, match="vocabulary=17.*vocabulary=256"):
        jd.tasks.text(2, model=GPT(vocabulary=17))
    with pytest.raises(jd.Refused, match="nothing: no such file"):
        jd.tasks.text(2, file=str(tmp_path / "nothing"))
    with pytest.raises(
        jd.Refused, match="1040 bytes, too few for context=128: expected at least 1290"
    ):
        text.load(file, context=128)
    with pytest.raises(jd.Refused, match="context=0"):
        text.load(context=0)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-32", "utf-16-le"])
def test_crlf_line_endings_give_the_same_text(tmp_path, encoding):
    """Otherwise every other byte of it is zero, and no line is empty."""
    content = "Größe\n\nzwei Zeilen\nund mehr\n\n" * 20
    (tmp_path / "unix").write_bytes(content.encode())
    (tmp_path / "windows").write_bytes(content.replace("\n", "\r\n").encode(encoding))
    unix, windows = (
        text.load(tmp_path / name, context=8, paragraphs=True) for name in ("unix", "windows")
    )
    jax.tree.map(np.testing.assert_array_equal, windows, unix)


def test_a_text_needs_little_more_memory_than_its_file(tmp_path):
    """Also with workers, batches and held-out windows; an index of every byte needs eight times as much."""
    size = 4 << 20
    (tmp_path / "text").write_bytes(bytes(range(32, 96)) * (size // 64))
    model = GPT(vocabulary=256, context=128, layers=1, heads=1, width=8)
    jd.tasks.text(2, model=model, file=tmp_path / "text")  # imports what it needs
    tracemalloc.start()
    try:
        task = jd.tasks.text(2, model=model, file=tmp_path / "text")
        for step in range(3):
            assert task.stream.batch(step)["bytes"].shape == (2, 8, 129)
        assert len([*task.evaluations["test"].batches()]) == -(-(size // 10 // 128) // 64)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 1.4 * size
