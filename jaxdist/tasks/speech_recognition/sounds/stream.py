"""Reads recordings from disk when a batch needs them, packed into windows."""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import numpy as np

from jaxdist.data.randomness import generator
from jaxdist.data.served_batches import notes_batches
from jaxdist.data.stream import Stream
from jaxdist.errors import Refused
from jaxdist.tasks.speech_recognition.sounds import reading
from jaxdist.tasks.speech_recognition.sounds.recordings import Recordings
from jaxdist.tasks.speech_recognition.sounds.texts import encoded
from jaxdist.tasks.speech_recognition.sounds.windows import Window, assembled, packed
from jaxdist.utils.result_warnings import warn

THREADS = 8
# If more recordings are left out for their length, a model and its test score are those of other data.
TOLERATED_SHARE = 0.25


def read_windows(
    recordings: Recordings, windows: Sequence[Sequence[int]], letters: str, window: Window
) -> dict[str, np.ndarray]:
    """Reads the recordings of some windows in parallel threads, see `assembled`.

    Recordings that are silent or cannot be decoded are skipped with a warning.
    """

    def sound(row: int) -> np.ndarray | str:
        file = recordings.files[row]
        try:
            read = reading.read(file, rate=window.rate)
            return read if read.any() else f"{file} is left out: it is silent"
        except reading.Unreadable as error:
            return f"{file} is left out: {error}"

    with ThreadPoolExecutor(THREADS) as pool:
        sounds = [[*pool.map(sound, rows)] for rows in windows]
    for each in sounds:
        for reason in (x for x in each if isinstance(x, str)):
            warn(reason, stacklevel=2)
    read = [
        [(x, row) for x, row in zip(each, rows, strict=True) if not isinstance(x, str)]
        for each, rows in zip(sounds, windows, strict=True)
    ]
    return assembled(
        [[x for x, _ in each] for each in read],
        [[encoded(recordings.texts[row], letters) for _, row in each] for each in read],
        window,
    )


def windows_of(
    recordings: Recordings, shards: Sequence[np.ndarray], window: Window
) -> list[list[list[int]]]:
    """Packs the recordings of each shard into windows, by the lengths that their headers tell.

    Recordings that cannot be opened, are longer than a window, or are too short for their transcript are
    skipped with a warning.

    Raises:
      Refused: many recordings are too long, or all recordings of a shard are skipped.
    """

    def seconds(row: int) -> float:
        try:
            return reading.seconds(recordings.files[row])
        except reading.Unreadable:
            return 0.0

    rows = np.concatenate(shards)
    with ThreadPoolExecutor(THREADS) as pool:
        lengths = np.array([*pool.map(seconds, rows.tolist())])
    sizes = window.sizes(lengths, [recordings.texts[int(row)] for row in rows])
    too_long = np.count_nonzero(lengths > window.seconds)
    if too_long > TOLERATED_SHARE * len(rows):
        raise Refused(
            f"{too_long} of {len(rows)} recordings are longer than {window.seconds} s, and would be neither "
            f"learned nor tested; write seconds={int(lengths.max()) + 1}, or cut them"
        )
    if len(bad := rows[sizes > window.frames]):
        warn(
            f"{len(bad)} of {len(rows)} recordings are left out, such as {recordings.files[int(bad[0])]}: "
            f"they are longer than {window.seconds} s, too short for their text, or damaged",
            stacklevel=4,
        )
    parts = np.split(sizes, np.cumsum([len(shard) for shard in shards])[:-1])
    made = [
        [[int(shard[i]) for i in each] for each in packed(part, window.frames)]
        for shard, part in zip(shards, parts, strict=True)
    ]
    if not all(made):
        raise Refused(
            f"all recordings of a worker or a voice are left out, such as "
            f"{recordings.files[int(shards[made.index([])][0])]} (see the warning)"
        )
    return made


@dataclass(frozen=True, eq=False)
class SoundStream:
    """Batches of windows, each full of recordings, which are read from disk when they are needed.

    The recordings of a worker are packed once, and its windows visited in the order of `jd.data.Stream`. A
    process reads only the audio of its own workers, headers included.

    Args:
      recordings: the recordings of all workers.
      shards: for each worker the indices of its recordings.
      letters: the characters that the model knows.
      window: the shape of a window.
      batch_size: windows per worker and step.
      seed: the seed of the order.
    """

    recordings: Recordings
    shards: Sequence[np.ndarray]
    letters: str
    window: Window
    batch_size: int = field(kw_only=True)
    seed: int = field(kw_only=True)
    _order: dict[int, tuple[list[list[int]], Stream]] = field(
        default_factory=dict, init=False, repr=False
    )

    @property
    def workers(self) -> int:
        """The number of workers."""
        return len(self.shards)

    @notes_batches
    def batch(
        self, step: int, *, workers: Sequence[int] | None = None, examples: slice | None = None
    ) -> dict[str, np.ndarray]:
        """The windows of a step, see `assembled`: leaves [workers, batch_size, ...].

        Args:
          step: zero or more.
          workers: the workers whose audio to read. None means all.
          examples: which windows of each worker to read. None means all.
        """
        chosen = range(self.workers) if workers is None else workers
        self._pack([worker for worker in chosen if worker not in self._order])
        windows = []
        for worker in chosen:
            of_worker, order = self._order[worker]
            windows += [of_worker[i] for i in order.batch(step, examples=examples)[0]]
        batch = read_windows(self.recordings, windows, self.letters, self.window)
        return {k: x.reshape(len(chosen), -1, *x.shape[1:]) for k, x in batch.items()}

    def _pack(self, workers: Sequence[int]) -> None:
        """Makes the windows of some workers, and the order in which each visits them."""
        if not workers:
            return
        shards = [self.shards[worker] for worker in workers]
        for worker, made in zip(
            workers, windows_of(self.recordings, shards, self.window), strict=True
        ):
            # Otherwise all workers would have their longest recordings at the same step.
            mixed = [made[i] for i in generator(self.seed, worker).permutation(len(made))]
            rows = np.arange(len(made))
            order = Stream(rows, [rows], batch_size=self.batch_size, seed=self.seed)
            self._order[worker] = mixed, order


def held_out_windows(
    recordings: Recordings, letters: str, window: Window, *, batch_size: int
) -> Callable[[], Iterator[dict[str, np.ndarray]]]:
    """Batches of windows with all recordings, for `Evaluation.batches`.

    Besides what `assembled` returns they have `voice`, int32 [windows], because a window has recordings of
    one voice only. The last batch is filled with empty windows.
    """
    present = np.unique(recordings.voices)
    shards = [np.flatnonzero(recordings.voices == voice) for voice in present]
    made = windows_of(recordings, shards, window)
    windows = [rows for each in made for rows in each]
    voices = np.repeat(present, [len(each) for each in made]).tolist()
    empty = -len(windows) % batch_size
    windows, voices = windows + [[]] * empty, voices + [0] * empty

    def batches() -> Iterator[dict[str, np.ndarray]]:
        for start in range(0, len(windows), batch_size):
            rows = slice(start, start + batch_size)
            batch = read_windows(recordings, windows[rows], letters, window)
            yield {**batch, "voice": np.array(voices[rows], np.int32)}

    return batches
