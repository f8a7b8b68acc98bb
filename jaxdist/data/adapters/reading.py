"""Reads a sequential source, and moves to another step if the source can be positioned."""

import copy
import hashlib
import json
import threading
import warnings
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import count
from typing import Any

import jax
import numpy as np

from jaxdist.data.adapters.source_stream import arrays
from jaxdist.errors import Refused
from jaxdist.utils.result_warnings import warn

# How often the state of an iterator is stored, which bounds the batches read again after a step back.
STEPS_BETWEEN_STATES = 64
STATES = 8  # the number of these states that are kept
# If states go into checkpoints, that of every step is kept, for more steps than prefetching can be ahead.
STORED_STATES = 512
UNSEEDED = (
    "the source starts with another batch each time; to repeat its order, shuffle it with a seed, such as "
    "the epoch in from_iterable(lambda epoch: ...)"
)


@dataclass(eq=False)
class Reader:
    """A function step -> batch for a source that yields its batches in order.

    The latest batch and the next one are always available. Any other step is reached from a stored state, by
    skipping, or by reading from the start. A source that cannot repeat its batches continues with
    fresh ones, and warns of that.

    Args:
      open: `open()` -> an iterator over the batches from step 0.
      name: the name of the adapter, for messages.
      refusal: why the source cannot go back, and what to write instead; None if it can.
      is_unordered: whether it draws its order without a seed, so that skipped steps need not be read.
      open_at: `open_at(step)` -> an iterator from that step on, or None if the source cannot skip there.
      get_state: `get_state(iterator)` -> its state; None if it has none.
      set_state: `set_state(iterator, state)` restores a state.
      is_stored: whether the states go into checkpoints. They must then be cheap, and JSON or its bytes.
      why_batches_may_differ: what else than its data decides the batches of the source, for messages.
    """

    open: Callable[[], Iterator[Any]]
    name: str = field(kw_only=True)
    refusal: str | None = field(default=None, kw_only=True)
    open_at: Callable[[int], Iterator[Any] | None] | None = field(default=None, kw_only=True)
    get_state: Callable[[Any], Any] | None = field(default=None, kw_only=True)
    set_state: Callable[[Any, Any], Any] | None = field(default=None, kw_only=True)
    is_stored: bool = field(default=False, kw_only=True)
    why_batches_may_differ: str = field(default="", kw_only=True)
    is_unordered: bool = field(default=False, kw_only=True)
    _has_lost_order: bool = field(default=False, init=False, repr=False)
    _first_batch: Any = field(default=None, init=False, repr=False)
    _iterator: Iterator[Any] | None = field(default=None, init=False, repr=False)
    _next: int = field(default=0, init=False, repr=False)
    _latest: Any = field(default=None, init=False, repr=False)
    _first: bytes | None = field(default=None, init=False, repr=False)
    _states: dict[int, Any] = field(default_factory=dict, init=False, repr=False)
    # The main thread requests the first batch, the prefetching thread all others.
    _lock: threading.Lock = field(default_factory=threading.Lock, init=False, repr=False)

    @property
    def has_fresh_batches(self) -> bool:
        """Whether a step is known to get another batch than it had before."""
        return self.is_unordered or self._has_lost_order

    def __call__(self, step: int) -> Any:
        """The batch of a step."""
        with self._lock:
            if step == self._next - 1 and self._latest is not None:
                return self._latest
            if step == 0 and self._first_batch is not None:
                return self._first_batch
            if step != self._next:
                self._go(step)
                if step and self.has_fresh_batches:
                    warn(
                        f"{self.name}: the training continues with fresh batches, and not with those of an "
                        f"uninterrupted one: {self.refusal or UNSEEDED}"
                    )
            while self._next <= step:
                self._advance()
            return self._latest

    def stored(self, step: int) -> dict[str, Any] | None:
        """The newest state from which a step can be reached, as JSON; None if there is none."""
        # The thread that holds the lock may wait for a stalled source. It has kept the state before that.
        if self._lock.acquire(blocking=False):
            try:
                if step == self._next and self._iterator is not None:
                    self._keep_state()
            finally:
                self._lock.release()

        states = self._states.copy()
        at = max((at for at in states if at <= step), default=0)
        if not at:
            return None
        state = states[at]
        if isinstance(state, bytes):
            return {"step": at, "bytes": state.decode("latin-1")}
        try:
            return {"step": at, "state": json.loads(json.dumps(state, default=np.generic.item))}
        except TypeError, ValueError:
            warnings.warn(
                f"{self.name}: the state of the iterator is not JSON, so a resumed run reads all earlier "
                "batches again; return numbers, strings, lists and dicts from get_state",
                stacklevel=2,
            )
            return None

    def restore(self, stored: Mapping[str, Any]) -> None:
        """Loads a result of `stored`. The iterator moves there only when a step needs it."""
        with self._lock:
            is_bytes = "bytes" in stored
            self._states[stored["step"]] = (
                stored["bytes"].encode("latin-1") if is_bytes else stored["state"]
            )

    def _go(self, step: int) -> None:
        """Moves to a step, or to an earlier one from which `__call__` reads forward."""
        if self.refusal:
            if step < self._next or self.is_unordered:
                self._has_lost_order = True
                self._next = step
            return
        kept = max((at for at in self._states if at <= step), default=None)
        if kept is not None and self.set_state:
            if step < self._next or kept > self._next:
                self._go_to_state(kept, step)
            return
        self._iterator, self._next, self._latest = self.open(), 0, None
        if step > 0:
            self._advance()
            if self.open_at and (iterator := self.open_at(step)):
                self._iterator, self._next, self._latest = iterator, step, None

    def _go_to_state(self, kept: int, step: int) -> None:
        assert self.set_state is not None
        if self._iterator is None:
            self._iterator = self.open()
            self._keep_state()
        try:
            self.set_state(self._iterator, copy.deepcopy(self._states[kept]))
            self._next, self._latest = kept, None
        except (ValueError, KeyError, TypeError) as error:
            if not (self.is_stored and kept):
                raise
            reason = " ".join(str(error).split())[:200]
            warnings.warn(
                f"{self.name}: the iterator rejects its stored state ({reason}), so it reads the {step} "
                "earlier batches again",
                stacklevel=2,
            )
            self._states.clear()
            self._iterator, self._next, self._latest = None, 0, None

    def _keep_state(self) -> None:
        assert self.get_state is not None
        self._states[self._next] = copy.deepcopy(self.get_state(self._iterator))
        most = STORED_STATES if self.is_stored else STATES
        if len(self._states) > most + 1:
            del self._states[min(self._states.keys() - {0})]  # always keeps the state of step 0

    def _advance(self) -> None:
        """Reads the next batch."""
        if self._iterator is None:
            self._iterator = self.open()
        if self.get_state and (self.is_stored or self._next % STEPS_BETWEEN_STATES == 0):
            self._keep_state()
        try:
            batch = next(self._iterator)
        except StopIteration:
            raise Refused(
                f"{self.name}: the source has {self._next} batches, and step {self._next} was requested: "
                "expected an infinite source; write source.repeat() (Grain and Hugging Face have it), "
                "from_iterable(lambda epoch: source), which starts again in each epoch, or fewer steps"
            ) from None
        if self._next == 0 and self.refusal:
            # Every start of a run looks at the first batch. The source may reuse its arrays.
            self._first_batch = jax.tree.map(np.array, arrays(batch, step=0, name=self.name))
        elif self._next == 0:
            digest = fingerprint(batch, name=self.name)
            self._has_lost_order |= self._first not in (None, digest)
            self._first = digest
        self._latest = batch
        self._next += 1


def epochs(open_epoch: Callable[[int], Any], *, name: str) -> Iterator[Any]:
    """The batches of epoch 0, epoch 1, and so on without end.

    Raises:
      Refused: an epoch has no batch; the loop would never end.
    """
    for epoch in count():
        batch = None
        for batch in open_epoch(epoch):
            yield batch
        if batch is None:
            raise Refused(
                f"{name}: epoch {epoch} of the source has no batch: expected at least one in each epoch; a "
                "generator is empty after its first use, so create it inside: lambda epoch: batches(epoch)"
            )


def fingerprint(batch: Any, *, name: str) -> bytes:
    """A digest of the names, dtypes, shapes and values of a batch."""
    digest = hashlib.sha256()
    for path, leaf in jax.tree_util.tree_leaves_with_path(arrays(batch, step=0, name=name)):
        digest.update(f"{jax.tree_util.keystr(path)} {leaf.dtype} {leaf.shape} ".encode())
        digest.update(leaf.tobytes())
    return digest.digest()
