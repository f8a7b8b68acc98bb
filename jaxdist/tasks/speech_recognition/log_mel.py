"""Log-mel spectrograms, with 100 frames per second.

Davis and Mermelstein, Comparison of Parametric Representations for Monosyllabic Word Recognition in
Continuously Spoken Sentences, IEEE Transactions on Acoustics, Speech, and Signal Processing, 1980.
Park et al., SpecAugment: A Simple Data Augmentation Method for Automatic Speech Recognition,
Interspeech 2019. arXiv:1904.08779
"""

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.tasks.speech_recognition.speech_convnet import neighborhoods

BANDS = 40


def log_mel(sound: jax.Array, rate: int) -> jax.Array:
    """The log energy of each mel band, in windows of 30 ms with a hop of 10 ms.

    Args:
      sound: int16 [examples, samples], in whole hundredths of a second.
      rate: samples per second, a multiple of 100.

    Returns:
      float32 [examples, hundredths, 40], of mean 0 and deviation 1 for speech, roughly.

    Example:
      >>> tone = np.int16(1000 * np.sin(2 * np.pi * 1000 / 8000 * np.arange(8000)))
      >>> spectrum = log_mel(jnp.asarray(tone[None]), 8000)
      >>> spectrum.shape, int(spectrum[0, 50].argmax())
      ((1, 100, 40), 18)
    """
    hop = rate // 100
    steps = sound.astype(jnp.float32).reshape(sound.shape[0], sound.shape[1] // hop, hop)
    window = np.hanning(3 * hop).astype(np.float32)[None, None] / 32768
    spectrum = jnp.fft.rfft(neighborhoods(steps, 3) * window)
    power = spectrum.real**2 + spectrum.imag**2
    return (jnp.log(power @ mel_filters(rate) + 1e-3) + 4) / 3


def mel_filters(rate: int) -> np.ndarray:
    """Triangular filters at even distances on the mel scale: float32 [frequencies, 40].

    >>> mel_filters(8000).shape
    (121, 40)
    """
    size = 3 * rate // 100
    top = 2595 * np.log10(1 + rate / 2 / 700)
    edges = 700 * (10 ** (np.linspace(0, top, BANDS + 2) / 2595) - 1)
    frequencies = np.arange(size // 2 + 1)[:, None] * rate / size
    rise = (frequencies - edges[:-2]) / (edges[1:-1] - edges[:-2])
    fall = (edges[2:] - frequencies) / (edges[2:] - edges[1:-1])
    return np.maximum(0, np.minimum(rise, fall)).astype(np.float32)


def spec_augment(spectrum: jax.Array, key: jax.Array) -> jax.Array:
    """Masks two groups of up to 8 bands, and spans of 0.1 s that make up a tenth of the time.

    Args:
      spectrum: [examples, hundredths, bands].
      key: a random key.

    Example:
      >>> hidden = spec_augment(jnp.ones((1, 400, 40)), jax.random.key(0)) == 0
      >>> bool(hidden.any()), bool(hidden.all())
      (True, False)
    """
    of_time, of_bands = jax.random.split(key)
    examples, length, bands = spectrum.shape
    moments = jax.random.bernoulli(of_time, 0.1, (examples, -(-length // 10)))
    silent = jnp.repeat(moments, 10, 1)[:, :length, None]
    first, size = jax.random.uniform(of_bands, (2, examples, 1, 1, 2)) * jnp.float32(
        [[[[[bands]]]], [[[[8]]]]]
    )
    band = jnp.arange(bands, dtype=jnp.float32)[None, None, :, None]
    hidden = ((band >= first) & (band < first + size)).any(-1)
    return jnp.where(silent | hidden, 0, spectrum)
