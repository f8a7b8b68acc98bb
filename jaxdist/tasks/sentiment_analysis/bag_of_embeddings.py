"""A bag of word embeddings followed by a dense layer. It is fast, and ignores word order.

Joulin et al., Bag of Tricks for Efficient Text Classification, EACL 2017. arXiv:1607.01759
"""

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen as nn

from jaxdist.errors import Refused


class BagOfEmbeddings(nn.Module):
    """Sums the embeddings of a text's words, divides by the root of their number, and applies a dense layer.

    Input: integers [batch, length] below `buckets`, such as hashes of words. 0 marks padding.
    Output: [batch, outputs].

    Attributes:
      buckets: the number of embeddings.
      width: the size of an embedding.
      outputs: the number of outputs.
      dropout: the fraction of words that are left out in training, if the caller gives a key named "dropout".

    Example:
      >>> words = jnp.zeros((32, 64), int)
      >>> made, params = jax.eval_shape(BagOfEmbeddings().init_with_output, jax.random.key(0), words)
      >>> made.shape, sum(leaf.size for leaf in jax.tree.leaves(params))
      ((32, 1), 262147)
    """

    buckets: int = 1 << 17
    width: int = 2
    outputs: int = 1
    dropout: float = 0.5

    @nn.compact
    def __call__(self, words: jax.Array) -> jax.Array:
        """The outputs for a batch of texts."""
        if words.ndim != 2 or not jnp.issubdtype(words.dtype, jnp.integer):
            raise Refused(
                f"BagOfEmbeddings got an input of shape {words.shape} and type {words.dtype}: expected "
                "integers [batch, length]"
            )
        table = self.param(
            "embedding", nn.initializers.normal(0.01), (self.buckets, self.width), jnp.float32
        )
        counts = words > 0
        if self.dropout and self.has_rng("dropout"):
            kept = jax.random.bernoulli(self.make_rng("dropout"), 1 - self.dropout, words.shape)
            counts &= kept
        weights = counts.astype(table.dtype)
        weights /= jnp.sqrt(jnp.maximum(weights.sum(-1, keepdims=True), 1))
        bag = jnp.einsum("bl,blw->bw", weights, table[words])
        x = nn.Dense(self.outputs)(bag)
        return x.astype(np.promote_types(x.dtype, jnp.float32))
