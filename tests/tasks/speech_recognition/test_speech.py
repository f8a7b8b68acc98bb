"""Speech recognition: the loss of packed recordings, error rates, and transcripts of new recordings."""

from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from stand_ins import prepared_sets

import jaxdist as jd
from jaxdist.tasks.speech_recognition.sounds import windows
from jaxdist.tasks.speech_recognition.sounds.texts import END, encoded
from jaxdist.tasks.speech_recognition.speech_task import with_ends

LETTERS, WINDOW = "abcd", jd.data.sounds.Window(2, 8000)


@pytest.fixture(scope="module")
def recordings(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sets") / "sounds"
    prepared_sets.write_sounds(folder)
    return jd.data.sounds.load(folder)


@pytest.mark.slow
def test_the_loss_of_a_window_is_the_sum_of_those_of_its_recordings():
    spoken, lengths, starts = ["abba", "c", "add"], [15, 6, 20], [0, 16, 23]
    sounds = [np.ones(320 * n, np.int16) for n in lengths]
    letters = [encoded(text, LETTERS) for text in spoken]
    # One window with all, and one for each.
    batch = windows.assembled(
        [sounds, *([x] for x in sounds)], [letters, *([x] for x in letters)], WINDOW
    )
    drawn = np.random.default_rng(0).normal(size=(50, 6)).astype(np.float32)
    logits = jnp.stack([drawn, *(np.roll(drawn, -start, 0) for start in starts)])

    @jax.jit
    def losses(logits, paddings, text):
        return optax.ctc_loss(logits, paddings, text, jnp.float32(text == 0))

    packed = losses(with_ends(logits, batch["segment"]), np.zeros((4, 50)), batch["text"])
    heard = jnp.where((jnp.arange(6) == END)[None, None], -1e5, logits)
    texts = np.where(batch["text"] == END, 0, batch["text"])
    alone = losses(heard, np.float64(batch["segment"] == 0), texts)[1:]
    assert float(packed[0]) == pytest.approx(float(alone.sum()), rel=1e-4)


@pytest.mark.slow
def test_the_transcript_of_a_recording_does_not_depend_on_the_rest_of_its_batch(recordings):
    task = jd.tasks.speech(recordings, workers=1, seconds=2)
    params = task.init(jax.random.key(0))
    draw = np.random.default_rng(0)
    sounds = [draw.normal(0, 3000, 320 * n).astype(np.int16) for n in (15, 6, 20)]
    none = [np.zeros(0, np.int32)] * 3
    packed = windows.assembled(
        [sounds, *([x] for x in sounds)], [none, *([x] for x in none)], WINDOW
    )
    logits = np.asarray(task.predict(params, packed))
    for alone, start, sound in zip(logits[1:], (0, 16, 23), sounds, strict=True):
        length = len(sound) // 320
        np.testing.assert_allclose(logits[0, start : start + length], alone[:length], atol=1e-4)


def perfect(inputs):
    """Logits of a model that hears each tone of `prepared_sets.melody`."""
    sound, segment = inputs["sound"], inputs["segment"]
    frames = np.abs(np.fft.rfft(sound.reshape(*segment.shape, -1).astype(float)))
    pitch = frames.argmax(-1) * 25 / 300 - 2  # as the number of a letter
    classes = np.where(frames.max(-1) > 1e4, np.rint(pitch) + 2, 0)
    return np.eye(6)[np.where(segment == 0, END, classes).astype(int)]


def test_new_recordings_are_transcribed_in_their_order(recordings):
    model = SimpleNamespace(
        metadata={"letters": LETTERS, "rate": 8000, "seconds": 2}, predict=perfect
    )
    assert jd.data.sounds.transcripts(model, recordings.files) == recordings.texts
    with pytest.raises(jd.Refused, match=r"none.wav cannot be read: No such file"):
        jd.data.sounds.transcripts(model, ["none.wav"])


def test_errors_are_counted_for_all_and_for_each_voice(recordings):
    halves = jd.data.sounds.Recordings(
        recordings.files, recordings.texts, np.repeat(np.int32([0, 1]), 12), ["ann", "bob"]
    )
    task = jd.tasks.speech(halves, seconds=2, test_batch_size=2)
    assert task.stream.workers == 2
    test = task.evaluations["test"]
    batches = [*test.batches()]
    merged = {name: np.concatenate([batch[name] for batch in batches]) for name in batches[0]}
    merged["frames"] = perfect(merged).argmax(-1)
    rates = test.compute(merged)
    assert rates == dict.fromkeys(rates, 0.0)
    assert {*rates} == {
        *("character_error_rate", "word_error_rate"),
        *("character_error_rate_ann", "character_error_rate_bob"),
    }
    merged["frames"][merged["voice"] == 1] = END  # bob's texts are lost
    rates = test.compute(merged)
    assert rates["character_error_rate_ann"] == 0 < rates["character_error_rate"] < 1
    assert rates["character_error_rate_bob"] == 1


def test_texts_of_the_test_are_not_in_training_unless_they_are_commands(recordings):
    train, test = jd.data.sounds.held_out(recordings, one_in=5)
    assert len(train) + len(test) == len(recordings)
    assert {*test.texts}
    assert not {*train.texts} & {*test.texts}
    texts, voices = ["yes", "no"] * 60, np.zeros(120, np.int32)
    commands = jd.data.sounds.Recordings(recordings.files * 5, texts, voices, ["ann"])
    for part in jd.data.sounds.held_out(commands):
        assert {*part.texts} == {"yes", "no"}
    same = jd.data.sounds.Recordings(recordings.files[:5], ["a"] * 5, np.zeros(5, int), ["ann"])
    with pytest.raises(jd.Refused, match="ann has 5 recordings of one text"):
        jd.data.sounds.held_out(same)


@pytest.mark.slow
def test_tones_are_learned_and_transcribed_by_the_saved_model(
    recordings, tmp_path, standard_promotion
):
    task = jd.tasks.speech(
        recordings, workers=2, seconds=4, model=jd.models.SpeechConvNet(6, width=32, layers=2)
    )
    optimizer = optax.adam(5e-3)
    experiment = jd.Experiment(
        algorithm=jd.all_reduce(optimizer), task=task, steps=150, workers=2, evaluate_every=150
    )
    jd.train(experiment, tmp_path, log=lambda line: None)
    assert "said:  " in (tmp_path / "samples" / "text.txt").read_text()
    assert (tmp_path / "samples" / "sound_0.wav").exists()
    written = jd.data.sounds.transcripts(jd.load_model(tmp_path), recordings.files)
    assert np.mean([a == b for a, b in zip(written, recordings.texts, strict=True)]) > 0.8
    assert jax.tree.leaves(task.init(jax.random.key(0)))
