"""The ledger of a data set: the steps of DP-SGD whose results have left a site or a run.

Each start of a training draws new noise, and has an entry of its own. A checkpoint lists the steps that its
state has seen in the same way. So merging the two counts every step once, wherever a run resumes.
"""

import contextlib
import hashlib
import json
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from jaxdist import limits
from jaxdist.dp_sgd.accounting import Mechanism, Steps
from jaxdist.errors import Refused
from jaxdist.storage import atomic, file_lock

FORMAT = 1


class Entry(NamedTuple):
    """The first `steps` after one start of a training, whose noise was calibrated for the planned figures."""

    training: str
    steps: int
    sampling_rate: float
    noise_multiplier: float
    planned_epsilon: float
    planned_steps: int


Entries = Mapping[str, Entry]  # By the random name of the start.


def merge_entries(first: Entries, second: Entries) -> Entries:
    """The steps that are in either."""
    # If a start is in both, its entry with more steps comes later, and replaces the other.
    by_steps = sorted([*first.items(), *second.items()], key=lambda item: item[1].steps)
    return dict(by_steps)


def count_ledger_steps(entries: Entries, training: str | None = None) -> Steps:
    """The steps of one training, or of all."""
    steps: Steps = Counter()
    for entry in entries.values():
        if training in (None, entry.training):
            steps[Mechanism(entry.sampling_rate, entry.noise_multiplier)] += entry.steps
    return steps


class Ledger(NamedTuple):
    """The steps that count, and the limit for all of them together.

    Attributes:
      follows_file: whether `total_epsilon` comes from a consortium file, so that another may raise it.
      own_epsilon: the epsilon that the site has last chosen in place of that of a consortium file.
    """

    total_epsilon: float
    delta: float
    entries: Entries
    follows_file: bool = False
    own_epsilon: float | None = None

    def to_json(self) -> dict[str, Any]:
        """The same as a JSON-serializable dict."""
        entries = {name: entry._asdict() for name, entry in self.entries.items()}
        return self._asdict() | {"entries": entries}

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> Ledger:
        """Reads what `to_json` has written."""
        entries = {name: Entry(**x) for name, x in fields["entries"].items()}
        return cls(
            fields["total_epsilon"],
            fields["delta"],
            entries,
            follows_file=fields.get("follows_file", False),
            own_epsilon=fields.get("own_epsilon"),
        )


class LedgerFile:
    """A ledger on disk, which this process has locked; see `lock_ledger`.

    Attributes:
      ledger: what the file holds; None if it does not exist yet.
    """

    def __init__(self, path: Path, assert_lock_held: Callable[[], None]) -> None:
        self._path = path
        self._assert_lock_held = assert_lock_held
        self.ledger = read(path)

    def write(self, ledger: Ledger) -> None:
        """Returns when the new ledger would survive a crash of the host."""
        path = self._path
        if read(path) != self.ledger:
            raise Refused(
                f"the ledger {path} was removed or replaced during the training, so nothing more is "
                "released: put its newest version back, and resume"
            )

        fields = {"format": FORMAT, **ledger.to_json()}
        text = json.dumps(fields | {"sha256": _checksum(fields)}, indent=1)
        try:
            self._assert_lock_held()
            with atomic.replacing(path) as file:
                file.write(text.encode())
            atomic.sync_folder(path.parent)
        except OSError as error:
            raise Refused(
                f"the ledger {path} cannot be written ({error}), so nothing more is released: fix that, "
                "and resume"
            ) from None
        self.ledger = ledger


@contextlib.contextmanager
def lock_ledger(path: Path) -> Iterator[LedgerFile]:
    """Opens a ledger, which no other training can use during the block."""
    with contextlib.ExitStack() as stack:
        lock = file_lock.hold_lock(Path(f"{path}.lock"), folder=path, activity="is in use by")
        try:
            assert_lock_held = stack.enter_context(lock)
        except Refused as error:
            # The lock's message is written for a run folder, whose advice does not fit a ledger.
            cause = str(error).removeprefix("--workdir ").removesuffix("choose another")
            raise Refused(f"the ledger {cause.removesuffix(', or ').removesuffix('; ')}") from None
        yield LedgerFile(path, assert_lock_held)


def read(path: Path) -> Ledger | None:
    """Reads and verifies a ledger; None if there is no such file."""
    try:
        fields = limits.parsed_json(limits.file_bytes(path), path)
        if fields.pop("sha256") != _checksum(fields):
            cause = "its checksum is wrong"
        elif fields["format"] != FORMAT:
            cause = "a later release has written it"
        else:
            return Ledger.from_json(fields)
    except FileNotFoundError:
        return None
    except OSError as error:
        cause = error.strerror
    except ValueError, KeyError, TypeError, AttributeError:
        cause = "it is damaged, or is another kind of file"
    raise Refused(
        f"the ledger {path} cannot be read ({cause}), so what these data have spent is unknown, and "
        "nothing is released: put its newest version back"
    )


def _checksum(fields: Mapping[str, Any]) -> str:
    return hashlib.sha256(json.dumps(fields, sort_keys=True).encode()).hexdigest()
