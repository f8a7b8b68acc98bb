"""Uneven shares of a batch in arrays of one shape, by padding and weights."""

from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
from numpy.typing import ArrayLike

from jaxdist.errors import Refused

WEIGHT = "weight"


def deal(
    batch: dict[str, Any], shares: Sequence[ArrayLike] | np.ndarray, *, pad_to: int | None = None
) -> dict[str, Any]:
    """Splits a batch into shares of different sizes, with weights that preserve the mean of the loss.

    All workers run the same program, so their batches must have the same shape. Smaller shares are padded
    with copies of a row, which get weight 0. Each real example has the weight workers x pad_to / examples, so
    that the weighted mean over all rows equals the mean over all examples. Multiply the losses, and whatever
    else you average, by the weights *before* taking the mean:

        loss = jnp.mean(batch["weight"] * losses)

    With `jd.all_reduce` and other algorithms that average gradients, the result is the gradient of the whole
    batch, also with `accumulate`. In algorithms with one model per worker, a worker's loss is scaled by its
    number of examples.

    Args:
      batch: a dict of arrays `[examples, ...]`.
      shares: for each worker the number of rows, taken in order (`jd.balance` proposes them), or the indices
        of the rows, as `jd.data.split` returns them. A share may be empty.
      pad_to: the number of rows per worker after padding. Use the same value at every step, since each new
        shape is compiled again. None means the size of the largest share.

    Returns:
      The batch with leaves `[workers, pad_to, ...]`, and a leaf "weight" `[workers, pad_to]`: float64 if the
      batch contains float64, otherwise float32.

    Raises:
      Refused: the shares do not match the batch, a share exceeds `pad_to`, or the batch already has a
        "weight".

    Example:
      >>> batch = deal({"x": np.arange(5.0)}, [3, 1, 1])
      >>> batch["x"].tolist()
      [[0.0, 1.0, 2.0], [3.0, 0.0, 0.0], [4.0, 0.0, 0.0]]
      >>> print(f"{np.mean(batch['weight'] * batch['x']):.3f}")  # the mean of all five
      2.000
    """
    sizes = {len(x) for x in jax.tree.leaves(batch) if np.ndim(x)}
    if not isinstance(batch, dict) or len(sizes) != 1 or WEIGHT in batch:
        raise Refused(
            f"deal was given a batch with leading axes {sorted(sizes)}"
            f"{' and weights' if isinstance(batch, dict) and WEIGHT in batch else ''}; expected "
            'a dict of arrays [examples, ...] without a "weight": {"image": images, "label": labels}'
        )
    examples = sizes.pop()
    rows = _rows(shares, examples)
    largest = max(len(share) for share in rows)
    places = largest if pad_to is None else pad_to
    if places < largest or places < 1:
        raise Refused(
            f"pad_to={pad_to!r} is too small for a share of {largest} examples; write pad_to={largest}"
        )
    pick = np.zeros((len(rows), places), int)
    exact = any(np.result_type(x) == np.float64 for x in jax.tree.leaves(batch))
    weight = np.zeros((len(rows), places), np.float64 if exact else np.float32)
    for i, share in enumerate(rows):
        pick[i, : len(share)] = share
        weight[i, : len(share)] = weight.size / sum(map(len, rows))
    return {**jax.tree.map(lambda x: np.asarray(x)[pick], batch), WEIGHT: weight}


def mask_weights(mask: ArrayLike) -> np.ndarray:
    """Weights that turn a plain mean over all positions into the mean over a mask.

    Workers with their own models, as in `jd.diloco`, each divide a masked mean by their own count. To weight
    their losses by these counts, compute the weights from the mask of the whole batch, and write

        loss = jnp.mean(batch["weight"] * losses)

    Multiply everything else that you average by the same weights. Microbatches, and workers that average
    their gradients, need none.

    Args:
      mask: true or 1 for the positions that count, of all workers: `[workers, examples, ...]`, or
        `[examples, ...]` before the batch is split. Values between 0 and 1 count in part.

    Returns:
      An array of the mask's shape: float64 if the mask is, otherwise float32. All zeros if the mask is.

    Raises:
      Refused: the mask has negative values, or values that are not finite.

    Example:
      >>> mask = np.array([[1, 1, 1, 1], [1, 0, 0, 0]])  # two workers, sentences of 4 words and of 1
      >>> losses = np.array([[2.0, 2.0, 2.0, 2.0], [7.0, 0.0, 0.0, 0.0]])
      >>> print(f"{np.mean(mask_weights(mask) * losses):.3f}")  # (4 * 2 + 7) / 5
      3.000
    """
    places = np.asarray(mask)
    dtype = np.float64 if places.dtype == np.float64 else np.float32
    if places.dtype != np.bool_:  # a boolean mask may be large, so it is not copied
        places = places.astype(dtype)
        bad = ~np.isfinite(places) | (places < 0)
        if bad.any():
            raise Refused(
                f"the mask holds {places[bad][0]}: expected true for the positions that count, and false for "
                "the others; write for example tokens != 0"
            )
    total = places.sum(dtype=np.float64)
    return places * dtype(places.size / total if total else 0.0)


def _rows(shares: Any, examples: int) -> list[np.ndarray]:
    """The rows of each worker."""
    given = [np.asarray(share) for share in shares]
    whole = all(np.issubdtype(x.dtype, np.integer) or not x.size for x in given)
    if given and whole and all(x.ndim == 0 for x in given):
        counts = [int(x) for x in given]
        if min(counts) < 0 or sum(counts) != examples:
            raise Refused(
                f"the shares {counts} sum to {sum(counts)}, but the batch has {examples} examples; write "
                f"for example jd.balance(clock, {examples})"
            )
        return np.split(np.arange(examples), np.cumsum(counts)[:-1])
    if not given or not whole or any(x.ndim != 1 for x in given) or not sum(map(len, given)):
        raise Refused(
            f"shares={shares!r}: expected for each worker a number of examples or a list of rows; write for "
            "example [3, 1] or [[0, 1, 2], [3]]"
        )
    rows = [x.astype(int) for x in given]
    everything = np.concatenate(rows)
    if everything.min() < 0 or everything.max() >= examples:
        raise Refused(
            f"the shares have rows from {everything.min()} to {everything.max()}: expected 0 to "
            f"{examples - 1}, the rows of this batch"
        )
    return rows
