"""An acoustic model that predicts a letter for each frame: convolutions, then attention.

Collobert et al., Wav2Letter: an End-to-End ConvNet-based Speech Recognition System, 2016. arXiv:1609.03193
Gulati et al., Conformer: Convolution-augmented Transformer for Speech Recognition, Interspeech 2020.
arXiv:2005.08100
"""

import jax
import jax.numpy as jnp
from flax import linen as nn
from flax.typing import Dtype

from jaxdist.errors import Refused


class SpeechConvNet(nn.Module):
    """Residual blocks of a convolution and a dense layer; the last blocks have attention, too.

    Each convolution is one matrix product over overlapping windows, as in `SignalConvNet`. All stay within a
    recording, as does attention, so that an example may hold several that do not depend on each other.

    Input: `features`, floating point [examples, frames, features]; `segment`, integers [examples, frames]:
    the number of the recording that a frame belongs to, and 0 for silence between two of them.
    Output: logits, [examples, frames, classes], in float32 or wider.

    Attributes:
      classes: the number of logits.
      width: the size of the residual stream.
      layers: the number of blocks.
      kernel: the frames that a convolution sees.
      attention_layers: how many of the blocks have attention.
      heads: the number of heads of the attention; must divide `width`.
      dtype: the dtype of the computation, for instance `jnp.bfloat16`; the parameters stay float32. None
        means inferred from parameters and input.

    Example:
      >>> import jax, jax.numpy as jnp
      >>> features, segment = jnp.zeros((2, 100, 160)), jnp.ones((2, 100), int)
      >>> init = SpeechConvNet(classes=30).init_with_output
      >>> logits, params = jax.eval_shape(init, jax.random.key(0), features, segment)
      >>> logits.shape
      (2, 100, 30)
      >>> sum(leaf.size for leaf in jax.tree.leaves(params))
      1578846
    """

    classes: int
    width: int = 192
    layers: int = 6
    kernel: int = 5
    attention_layers: int = 1
    heads: int = 4
    dtype: Dtype | None = None

    @nn.compact
    def __call__(self, features: jax.Array, segment: jax.Array) -> jax.Array:
        """The logits of a batch of recordings."""
        if self.heads < 1 or self.width % self.heads:
            raise Refused(
                f"SpeechConvNet has width={self.width} and heads={self.heads}: expected a width that is a "
                f"multiple of the heads; write width={48 * max(self.heads, 1)}"
            )
        same = (segment[:, :, None] == segment[:, None, :])[:, None]
        x = nn.Dense(self.width, dtype=self.dtype, name="input")(
            neighborhoods(features, 3, segment)
        )
        for i in range(self.layers):
            y = nn.LayerNorm(dtype=self.dtype, name=f"norm_{i}")(x)
            y = nn.Dense(self.width, dtype=self.dtype, name=f"convolution_{i}")(
                neighborhoods(y, self.kernel, segment)
            )
            x = x + nn.Dense(self.width, dtype=self.dtype, name=f"dense_{i}")(nn.gelu(y))
            if i >= self.layers - self.attention_layers:
                y = nn.LayerNorm(dtype=self.dtype, name=f"attention_norm_{i}")(x)
                attention = nn.MultiHeadDotProductAttention(
                    self.heads, dtype=self.dtype, name=f"attention_{i}"
                )
                x = x + attention(y, mask=same)
        logits = nn.Dense(self.classes, dtype=self.dtype, name="logits")(
            nn.LayerNorm(dtype=self.dtype, name="final_norm")(x)
        )
        return logits.astype(jnp.promote_types(logits.dtype, jnp.float32))


def neighborhoods(x: jax.Array, width: int, segment: jax.Array | None = None) -> jax.Array:
    """Concatenates each frame with its neighbors, padding with zeros beyond the ends of a recording.

    Args:
      x: [examples, frames, features].
      width: the odd number of frames.
      segment: integers [examples, frames], the recording that each frame belongs to. None means a single
        recording.

    Returns:
      [examples, frames, width * features].

    Example:
      >>> neighborhoods(jnp.arange(1, 4).reshape(1, 3, 1), 3)[0].tolist()
      [[0, 1, 2], [1, 2, 3], [2, 3, 0]]
      >>> neighborhoods(jnp.arange(1, 4).reshape(1, 3, 1), 3, jnp.array([[1, 1, 2]]))[0].tolist()
      [[0, 1, 2], [1, 2, 0], [0, 3, 0]]
    """
    frames, side = x.shape[1], width // 2

    def shifted(values: jax.Array) -> list[jax.Array]:
        ends = [(0, 0), (side, side)] + [(0, 0)] * (values.ndim - 2)
        padded = jnp.pad(values, ends)
        return [padded[:, i : i + frames] for i in range(width)]

    around = shifted(x)
    if segment is not None:
        same = [(other == segment)[..., None] for other in shifted(segment)]
        around = [jnp.where(*pair, 0) for pair in zip(same, around, strict=True)]
    return jnp.concatenate(around, -1)
