"""Lists the differences of the data that the parts of a fingerprint do not settle."""

from collections.abc import Sequence
from typing import Any

from jaxdist.errors import Refused
from jaxdist.run.batch_loading import accepts_keyword
from jaxdist.run.config.config_file import Config
from jaxdist.run.identity import handshake, sketches
from jaxdist.run.identity.batch_digests import has_unseen_data
from jaxdist.run.identity.changed_computation import has_other_arithmetic
from jaxdist.run.identity.changed_settings import Settings
from jaxdist.run.identity.difference import Difference, Kind
from jaxdist.run.identity.fingerprint import (
    ALL_EXAMPLES,
    BATCH_PARTS,
    BATCH_SIZE,
    FILES,
    SAMPLED_ONLY,
    Fingerprint,
    compare_files,
)
from jaxdist.run.record import provenance
from jaxdist.storage import retries
from jaxdist.storage.stored_run import StoredRun
from jaxdist.utils.result_warnings import ignore_warnings

UNSEEDED_STREAM = Difference(
    "unseeded",
    Kind.UNCOMPARED,
    "the stream has no seed, so its batches are fresh ones, and its data cannot be compared with those of "
    "the run",
)


def judge_first_batch(
    config: Config,
    settings: Settings,
    parts: Sequence[Difference],
    *,
    old: Fingerprint,
    new: Fingerprint,
) -> list[Difference]:
    """Returns the differing parts, with what is known of the reason for another first batch."""
    others = [part for part in parts if part.name not in BATCH_PARTS]
    if len(others) == len(parts) and not settings.has_other_batch:
        return others

    stream = config.experiment.task.stream
    new_size = new.get(BATCH_SIZE)
    old_size = old.get(BATCH_SIZE, new_size)
    if old_size == new_size and has_unseen_data(config.experiment) and _is_unseeded(stream):
        return [*others, UNSEEDED_STREAM]
    if not settings.has_other_batch:
        return list(parts)

    if old_size != new_size:
        reason = f"the batch size of a worker was {old_size} and is {new_size}"
        return [Difference("batch", Kind.RESULT, f"the data differ: {reason}"), *others]
    if _may_be_rounding(parts, old, new):
        return [Difference("batch", Kind.RESULT, "the first batch", is_certain=False), *others]

    reason = getattr(stream, "why_batches_may_differ", "") or (
        "the rows, their preprocessing, the split or the seed have changed, or there is no seed"
    )
    description = f"the data differ: the first batch has other values; {reason}"
    return [Difference("batch", Kind.RESULT, description), *others]


def _is_unseeded(stream: Any) -> bool:
    """Whether a stream gives another first batch when it is asked again."""
    if getattr(stream, "has_fresh_batches", False):
        return True
    # An iterator cannot be read twice. But a launcher restarts the program that has begun the run.
    if getattr(stream, "not_resumable", "") and retries.is_restarted():
        return True
    try:
        with ignore_warnings():
            digest = handshake.data_fingerprint(stream)
            # A stream may remember its latest batch.
            stream.batch(1, **({"workers": [0]} if accepts_keyword(stream, "workers") else {}))
            return handshake.data_fingerprint(stream) != digest
    except Refused:
        return False


def _may_be_rounding(parts: Sequence[Difference], old: Fingerprint, new: Fingerprint) -> bool:
    if sketches.measure_distance("batch_of_worker_0", old, new) is not None:
        return any(part.name in BATCH_PARTS and not part.is_certain for part in parts)
    return has_other_arithmetic(old, new)


def list_uncompared_data(config: Config, stored: StoredRun, new: Fingerprint) -> list[Difference]:
    """The data that a fingerprint covers only in part."""
    subjects = []
    if new.get(ALL_EXAMPLES) == SAMPLED_ONLY and "data" not in new:
        subjects.append("training")
    if new.get("all_evaluation_data") == SAMPLED_ONLY:
        subjects.append("evaluation")

    differences = []
    if subjects:
        description = (
            f"only a sample of these large {' and '.join(subjects)} data was compared with the run"
        )
        differences.append(Difference("sampled", Kind.UNCOMPARED, description))

    if compare_files(stored.fingerprint, new.get(FILES, {})) == "unknown":
        description = (
            "files of the training data were copied or written again with the same sizes, and the storage "
            "has no reliable checksum"
        )
        differences.append(Difference("file_versions", Kind.RESULT, description, is_certain=False))

    files = {name: x for name, x in config.modules.items() if name.startswith("./")}
    edits = provenance.list_edits(stored.record, {"source": stored.source, "modules": files})
    if edits and stored.fingerprint and "examples" not in new and "data" not in new:
        description = f"{edits[0]}, and the later batches cannot be compared"
        differences.append(Difference("files", Kind.RESULT, description, is_certain=False))

    # A run without a fingerprint has only a hash of its first batch.
    recorded = stored.record.get("data")
    stream = config.experiment.task.stream
    if recorded and config.source and not stored.fingerprint:
        is_same = recorded == handshake.data_fingerprint(stream)
        if not is_same and not handshake.is_hash_of_whole_batch(recorded, stream):
            description = "the first batch differs from the one that this run began with"
            differences.append(Difference("hash", Kind.RESULT, description, is_certain=False))
    elif not stored.fingerprint and config.experiment.task.for_stored_run:
        description = "the training data, of which the run has no record"
        differences.append(Difference("hash", Kind.RESULT, description, is_certain=False))
    return differences
