"""Speech recognition: transcribes recordings letter by letter.

Graves et al., Connectionist Temporal Classification: Labelling Unsegmented Sequence Data with Recurrent
Neural Networks, ICML 2006.
"""

from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdist import data, limits, models
from jaxdist.adapter.networks import add_penalty, call_compiled, describe_floats, make_network
from jaxdist.errors import Refused
from jaxdist.tasks.base import Evaluation, Task
from jaxdist.tasks.speech_recognition.log_mel import BANDS, log_mel, spec_augment
from jaxdist.tasks.speech_recognition.sounds import Recordings, Window
from jaxdist.tasks.speech_recognition.sounds.texts import BLANK, END, FIRST_LETTER, decoded, spelled
from jaxdist.tasks.speech_recognition.sounds.windows import FRAMES, assembled
from jaxdist.tasks.stored_runs import support_stored_runs

IMPOSSIBLE = -1e5  # The log-probability of an impossible event, as in optax.
HEARD = 5  # The number of recordings in the samples of a run.


@support_stored_runs
def speech(
    recordings: Recordings,
    *,
    workers: int | None = None,
    model: Any = None,
    rate: int = 8000,
    seconds: int = 16,
    batch_size: int = 4,
    test_batch_size: int = 8,
    seed: int = 0,
) -> Task:
    """Speech recognition, with connectionist temporal classification (CTC) over the characters.

    A tenth of the transcripts is the test set: none of them is in training, though phrases may be. Recordings
    are packed into windows of one length, and read from disk while the devices compute; each process reads
    those of its own workers. The network sees 40 bands of frequencies, and predicts a character 25 times per
    second. Training masks some frequency bands and time spans.

    Args:
      recordings: audio files with their transcripts, from `jd.data.sounds.load` or `jd.data.sounds.asterisk`.
      workers: how many workers share the recordings at random. None means one for each voice.
      model: a model from features [examples, frames, 160] and segments [examples, frames] to logits
        [examples, frames, letters + 2], of any library, as in `jd.tasks.images`. None means a
        `jd.models.SpeechConvNet`.
      rate: the sample rate to which the audio is converted: 8000 for telephones, 16000 for others.
      seconds: the length of a window. Longer recordings are left out.
      batch_size: windows per worker and step.
      test_batch_size: windows per batch of the test.
      seed: the seed of the split over the workers and of the order. The test set does not depend on it.

    Returns:
      A `Task`. Batches are `sound`, int16 [workers, batch_size, samples], `segment` and `text`, see
      `jd.data.sounds.windows.assembled`. The loss is in nats per second. The evaluation `test` has
      `character_error_rate` and `word_error_rate`, and the former for each voice if there are several.
      `jd.data.sounds.transcripts` transcribes new recordings with the trained model.

    Raises:
      Refused: jiwer or soundfile is not installed, there are too few recordings, or none can be read.
    """
    limits.check(limits.SAMPLE_RATE, rate, "rate")
    limits.check(limits.AUDIO_SECONDS, seconds, "a window of audio")
    window = Window(seconds, rate).checked()
    train, test = data.sounds.held_out(recordings)
    letters = recordings.letters
    shards = data.sounds.shards(train, workers, seed=seed)
    if model is None:
        model = models.SpeechConvNet(len(letters) + FIRST_LETTER)
    feature_shape = describe_floats(window.frames, BANDS * 100 // FRAMES)
    network = make_network(
        model, [feature_shape, jax.ShapeDtypeStruct((1, window.frames), jnp.int32)]
    )

    def compute_features(batch: Mapping[str, jax.Array], key: jax.Array | None) -> jax.Array:
        spectrum = log_mel(batch["sound"], rate)
        if key is not None:
            spectrum = spec_augment(spectrum, key)
        return spectrum.reshape(*batch["segment"].shape, -1)

    def logits(params: Any, batch: Mapping[str, jax.Array]) -> Any:
        segment = batch["segment"]
        return with_ends(network.predict(params, compute_features(batch, None), segment), segment)

    def loss_fn(params: Any, batch: Mapping[str, jax.Array], key: jax.Array) -> Any:
        segment, text = batch["segment"], batch["text"]
        scores, updates = network.call_in_loss(params, key, compute_features(batch, key), segment)
        scores = with_ends(scores, segment)
        none = jnp.zeros(scores.shape[:2], scores.dtype)
        losses = optax.ctc_loss(scores, none, text, (text == BLANK).astype(scores.dtype))
        return add_penalty(losses.mean() / seconds, updates)

    batches = data.sounds.held_out_windows(test, letters, window, batch_size=test_batch_size)

    def samples(params: Any, key: jax.Array) -> dict[str, Any]:
        batch = next(iter(batches()))
        frames = np.asarray(call_compiled(logits, params, batch)).argmax(-1)
        return transcript_samples(batch, frames, letters, rate)

    example = assembled([[]], [[]], window)
    return Task(
        init=network.init,
        loss_fn=loss_fn,
        stream=data.sounds.SoundStream(
            train, shards, letters, window, batch_size=batch_size, seed=seed
        ),
        evaluations={"test": error_rates(logits, batches, letters, recordings.names)},
        samples=samples,
        predict=logits,
        example={name: example[name] for name in ("sound", "segment")},
        metadata={"letters": letters, "rate": rate, "seconds": seconds},
        mutable=network.mutable,
    )


def with_ends(logits: jax.Array, segment: jax.Array) -> jax.Array:
    """Forces the logits to predict `END` exactly where there is no recording.

    So the loss of a window with several recordings is the sum of their losses, because no letter can be
    aligned to a neighboring recording.

    Args:
      logits: [examples, frames, classes].
      segment: integers [examples, frames], 0 where no recording is.
    """
    is_end = jnp.arange(logits.shape[-1])[None, None] == END
    return jnp.where(is_end == (segment == 0)[..., None], jnp.where(is_end, 0, logits), IMPOSSIBLE)


def error_rates(logits: Any, batches: Any, letters: str, names: Any) -> Evaluation:
    """The character and word error rates of a model's transcripts.

    Args:
      logits: `logits(params, batch)` returns [windows, frames, classes].
      batches: returns an iterator over windows, see `jd.data.sounds.held_out_windows`.
      letters: the model's alphabet.
      names: the names of the speakers.
    """
    try:
        import jiwer
    except ImportError:
        raise Refused(
            "error rates need the package jiwer: run pip install 'jaxdist[speech]'"
        ) from None

    def measure(params: Any, batch: Mapping[str, jax.Array], key: jax.Array) -> dict[str, Any]:
        frames = logits(params, batch).argmax(-1).astype(jnp.int32)
        return {"frames": frames, "text": batch["text"], "voice": batch["voice"]}

    def compute(merged: Mapping[str, np.ndarray]) -> dict[str, float]:
        pairs = [
            (true, written, voice)
            for text, frames, voice in zip(
                merged["text"], merged["frames"], merged["voice"], strict=True
            )
            for true, written in zip(spelled(text, letters), decoded(frames, letters), strict=True)
            if true
        ]
        true, written, voices = map(list, zip(*pairs, strict=True))
        rates = {
            "character_error_rate": jiwer.cer(true, written),
            "word_error_rate": jiwer.wer(true, written),
        }
        for voice in sorted({*voices}) if len(names) > 1 else ():
            rows = [i for i, x in enumerate(voices) if x == voice]
            rates[f"character_error_rate_{names[voice]}"] = jiwer.cer(
                [true[i] for i in rows], [written[i] for i in rows]
            )
        return rates

    return Evaluation(batches, measure, compute, merge="stack", better="lower")


def transcript_samples(
    batch: Mapping[str, np.ndarray], frames: np.ndarray, letters: str, rate: int
) -> dict[str, Any]:
    """The true and the predicted transcripts of some windows, with the first recordings.

    Args:
      batch: the windows, see `jd.data.sounds.windows.assembled`.
      frames: the most likely class of each frame, [windows, frames].
      letters: the model's alphabet.
      rate: samples per second.
    """
    lines, sounds = [], []
    for sound, segment, text, classes in zip(
        batch["sound"], batch["segment"], batch["text"], frames, strict=True
    ):
        pairs = zip(spelled(text, letters), decoded(classes, letters), strict=True)
        lines += [f"said:  {true}\nheard: {written}\n" for true, written in pairs if true]
        samples = np.repeat(segment, len(sound) // len(segment))
        sounds += [(sound[samples == i], rate) for i in range(1, segment.max() + 1)]
    return {"text": "".join(lines), "sound": sounds[:HEARD]}
