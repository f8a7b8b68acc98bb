"""The interface of a compressor: encodes an array as a payload, and decodes it."""

import dataclasses
from collections.abc import Callable
from typing import Any, Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp

from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree
from jaxdist.utils import keys
from jaxdist.utils.arguments import is_share
from jaxdist.utils.per_array import Stacks
from jaxdist.worker import layout
from jaxdist.worker.shapes import cached_eval_shape, size_bytes
from jaxdist.worker.stacks import plan_stacks

Route = Literal["sum", "gather", "exchange"]


class Compressor(NamedTuple):
    """How an array is encoded and decoded, and a bound of the error.

    A payload is a pytree of arrays whose shapes depend only on the shape of the array; nothing else is sent.
    Values that are not finite stay so: one NaN makes at least its own entry NaN, and at most the whole array.

    Attributes:
      name: the call that creates it, for example `top_k(0.01)`.
      encode: `encode(key, x)` -> payload, for one floating-point array; only random compressors use the key.
      decode: `decode(payload, like)` -> an array with the shape and dtype of `like`.
      unbiased: whether the expectation of the decoded array, over keys, is the encoded one.
      error: `error(size)` -> a bound of the expectation of |decoded - x|^2 / |x|^2 for arrays of that size.
      route: how to compute a mean over workers from payloads. With `"exchange"`, each worker averages one
        slice and compresses it again. With `"gather"`, each worker decodes all payloads. With `"sum"`, all
        workers encode with one key, and `decode` gets the mean of each floating-point array of the payloads.
        It must be linear in them to give the mean, and all other arrays must be equal on all workers.
      sum_dtype: the dtype in which the route `sum` sends and sums payloads. None means at least float32.
      shards: whether `encode` and `decode` keep an array split over the devices of a worker, as they do with
        `jd.worker.flatten` and `jd.worker.unflatten`. If not, a large array gets a warning under FSDP.
    """

    name: str
    encode: Callable[[jax.Array, jax.Array], PyTree]
    decode: Callable[[PyTree, Any], jax.Array]
    unbiased: bool
    error: Callable[[int], float]
    route: Route = "exchange"
    sum_dtype: Any = None
    shards: bool = False

    def __repr__(self) -> str:
        return self.name

    def delta(self, size: int) -> float:
        """The contraction factor delta: the expectation of |decoded - x|^2 is at most (1 - delta) |x|^2.

        For an unbiased compressor this holds for the decoded array divided by 1 + error(size), as in
        `contractive`; without the division the error may be larger than |x|.
        """
        error = self.error(size)
        return 1 / (1 + error) if self.unbiased else 1 - error

    def bytes(self, like: PyTree) -> int:
        """The size of the payload in bytes, for an array or a pytree of arrays or shapes.

        >>> from jaxdist import compress
        >>> compress.sign().bytes(jax.ShapeDtypeStruct((100,), jnp.float32))  # 100 bits and a scale
        17
        """
        return sum(
            size_bytes(cached_eval_shape(_encode, x, self.encode)) for x in jax.tree.leaves(like)
        )


def _encode(x: jax.Array, encode: Callable[..., PyTree]) -> PyTree:
    return encode(keys.key(0), x)


def require_floating(compressor: Compressor) -> Compressor:
    """Makes a compressor reject arrays that are not of a real floating-point dtype.

    Most compressors would silently drop the imaginary part of complex numbers.
    """

    def encode(key: jax.Array, x: jax.Array) -> PyTree:
        if not jnp.issubdtype(x.dtype, jnp.floating):
            instead = (
                "the real and the imaginary part separately, x.real and x.imag"
                if jnp.issubdtype(x.dtype, jnp.complexfloating)
                else "x.astype(jnp.float32), or send integers uncompressed"
            )
            raise Refused(
                f"jd.compress.{compressor!r} was given {x.dtype}{list(x.shape)}: expected floating-point "
                f"numbers; give it {instead}"
            )
        return compressor.encode(key, x)

    return compressor._replace(encode=encode)


@dataclasses.dataclass(frozen=True)
class FeedbackAwareEncoder:
    """An `encode` that has another form where later messages correct its error; see `contractive`."""

    plain: Callable[[jax.Array, jax.Array], PyTree]
    with_feedback: Callable[[jax.Array, jax.Array], PyTree]

    def __call__(self, key: jax.Array, x: jax.Array) -> PyTree:
        """Encodes without feedback."""
        return self.plain(key, x)


def contractive(compressor: Compressor) -> Compressor:
    """The form of a compressor for error feedback, in which an unbiased one is scaled down to contract.

    With E|C(x) - x|^2 <= w |x|^2 and E C(x) = x, C / (1 + w) has the error w / (1 + w) |x|^2 < |x|^2.
    With C itself and w >= 1 a residual could grow without bound.
    """
    if isinstance(compressor.encode, FeedbackAwareEncoder):
        compressor = compressor._replace(encode=compressor.encode.with_feedback)
    if not compressor.unbiased:
        return compressor

    def decode(payload: PyTree, like: Any) -> jax.Array:
        return compressor.decode(payload, like) / (1 + compressor.error(like.size))

    def error(size: int) -> float:
        return compressor.error(size) / (1 + compressor.error(size))

    return compressor._replace(decode=decode, unbiased=False, error=error)


def warn_unless_sharded(compressor: Compressor, arrays: list[Any]) -> None:
    """Warns if a compressor may gather one of these arrays on every device of a worker."""
    if not compressor.shards:
        layout.warn_if_replicated(
            f"the compressor {compressor!r} does not declare shards=True, and if it gathers an array it",
            max(map(size_bytes, arrays), default=0),
            "write jd.compress.chunked_top_k(64, chunk=4096) or jd.compress.int8(), which shard; in a "
            "compressor of your own, reshape only with jd.worker.flatten and unflatten, and declare it",
        )


def plan_compression(compressor: Compressor, arrays: list[Any]) -> Stacks:
    """The stacks in which arrays are compressed.

    A compressor of the user may communicate or call the host, which `jax.vmap` can prevent.
    """
    functions = compressor.encode, compressor.decode
    is_builtin = all(getattr(x, "__module__", "").startswith("jaxdist.") for x in functions)
    return plan_stacks(arrays, is_allowed=is_builtin)


def encode_leaves(compressor: Compressor, key: jax.Array, tree: PyTree) -> list[PyTree]:
    """The payload of every leaf, each encoded with its own key."""
    leaves = jax.tree.leaves(tree)
    warn_unless_sharded(compressor, leaves)
    stacks = plan_compression(compressor, leaves)
    return stacks.unstack(encode_stacks(compressor, key, stacks, stacks.stack(leaves)))


def encode_stacks(
    compressor: Compressor, key: jax.Array, stacks: Stacks, arrays: list[jax.Array]
) -> list[PyTree]:
    """`encode_leaves` for stacked arrays; the payloads are stacked too."""
    leaf_keys = stacks.map_positions(lambda i: jax.random.fold_in(key, i))
    return stacks.map(lambda _, key, x: compressor.encode(key, x), leaf_keys, arrays)


def decode_array(compressor: Compressor, payload: PyTree, like: Any) -> jax.Array:
    """Decodes one payload, and rejects a result of another shape, which would be broadcast."""
    decoded = compressor.decode(payload, like)
    if jnp.shape(decoded) != like.shape:
        raise Refused(
            f"decode of the compressor {compressor!r} returned the shape {jnp.shape(decoded)}: expected "
            f"{like.shape}; return an array of like.shape"
        )
    return decoded


def decode_leaves(compressor: Compressor, payloads: list[PyTree], like: PyTree) -> PyTree:
    """Decodes the payloads of all leaves into a pytree like `like`."""
    leaves, structure = jax.tree.flatten(like)
    stacks = plan_compression(compressor, leaves)
    decoded = decode_stacks(compressor, stacks, stacks.stack(payloads))
    return structure.unflatten(stacks.unstack(decoded))


def decode_stacks(
    compressor: Compressor, stacks: Stacks, payloads: list[PyTree]
) -> list[jax.Array]:
    """The inverse of `encode_stacks`."""
    return stacks.map(lambda like, payload: decode_array(compressor, payload, like), payloads)


def check_ratio(example: str, value: Any) -> None:
    """Rejects a value that is not a fraction of the entries of an array."""
    if not is_share(value):
        raise Refused(
            f"jd.compress.{example.split('(')[0]} needs the fraction of entries to keep, above 0 and at "
            f"most 1, and was given {value!r}; write for example jd.compress.{example}"
        )


def check_compressor(method: str, compressor: Any) -> None:
    """Rejects all but a plain compressor with a known route, for example one with error feedback."""
    if isinstance(compressor, Compressor):
        if compressor.route not in get_args(Route):
            raise Refused(
                f"{method} was given the compressor {compressor!r} with route={compressor.route!r}: "
                'expected "sum", "gather" or "exchange"'
            )
        return
    inside = getattr(compressor, "compressor", None)
    if isinstance(inside, Compressor):
        raise Refused(
            f"{method} does not support error feedback and was given {compressor!r}; give it "
            f"jd.compress.{inside!r} itself, or use jd.choco, which has its own error compensation"
        )
    raise Refused(
        f"{method} was given compressor={compressor!r}, which is not a compressor; "
        "write for example jd.compress.top_k(0.01)"
    )


def normalized(x: jax.Array, scale: jax.Array) -> jax.Array:
    """x / scale, or x itself if the scale is 0 or NaN."""
    # XLA multiplies by the reciprocal, and flushes the reciprocals of the largest numbers to 0. So both are
    # scaled by a factor, which is not a constant because XLA would simplify a constant away.
    factor = jnp.where(scale > 1e30, jnp.full_like(scale, 2.0**-20), jnp.ones_like(scale))
    return x * factor / jnp.where(scale > 0, scale * factor, jnp.ones_like(scale))
