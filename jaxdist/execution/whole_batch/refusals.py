"""Says why the parts of a batch cannot compute a loss, and what to write instead."""

import jax

from jaxdist.errors import Refused
from jaxdist.execution.checks.allowed import refuse_unless_allowed
from jaxdist.execution.loss.batch_axes import describe_lengths, resize_shapes
from jaxdist.execution.step_spec import StepSpec, name_workers
from jaxdist.execution.whole_batch.events import Doubt, Feedback
from jaxdist.execution.whole_batch.outline import Outline, Role
from jaxdist.execution.whole_batch.plan import Split
from jaxdist.execution.whole_batch.tracing import Part
from jaxdist.jaxprs.sources import describe_error_source, describe_source

# With this name in `allow=`, each part of a batch has a loss of its own.
SPLIT_BATCH = "split_batch"
# With this one, only the operations that mix examples inside of the model stay in their part.
MIXING = "mixing_in_parts"
KEEP_IN_PARTS = (
    f"to keep such operations within each part, while sums stay exact, write allow={MIXING!r}"
)


def describe_split(spec: StepSpec, split: Split) -> str:
    """Names the options that split the batch."""
    options = [name_workers(spec)] if split.workers > 1 else []
    if split.microbatches > 1:
        options.append(f"accumulate={split.microbatches}")
    return f"with {' and '.join(options)} the batch has {split.workers * split.microbatches} parts"


def _suggest_whole_batch(spec: StepSpec, split: Split) -> str:
    """What to write so that the loss sees its whole batch."""
    options = []
    if split.workers > 1:
        call = f"jd.execute without {name_workers(spec)}, on global batches"
        of_run = f"workers=1, spread_examples=True and a batch {spec.workers} times as large"
        options.append(of_run if spec.is_of_run else call)
    if split.microbatches > 1:
        options.append("accumulate=1")
    return ", and ".join(options)


def check_outline(part: Part, split: Split, outline: Outline) -> None:
    """Rejects a loss that has a result which the parts cannot compute; the loss itself comes first."""
    spec = part.spec
    name = part.trace.name
    parts = describe_split(spec, split)
    if outline.single_statistics:
        refuse_unless_allowed(
            MIXING,
            f"{name} normalizes each feature over the examples"
            f"{describe_source(outline.single_statistics[0].equation)}, but {parts} of a single example, "
            "whose normalized features are zero; use larger parts, or a layer or group norm",
            spec.execution.allow,
        )
    if not outline.failures or outline.choices.keep:
        return

    role, path = outline.results[min(outline.failures)]
    source = describe_source(outline.failures[min(outline.failures)].equation)
    if role is Role.LOSS:
        raise Refused(
            f"{name} combines different examples inside of the model{source}, but {parts}, which would "
            f"change the loss and its gradient; write {_suggest_whole_batch(spec, split)}. If the first axis "
            f"of the batch is time, write batch_axes=1, and if it holds no examples, batch_axes=None; "
            f"{KEEP_IN_PARTS}"
        )
    if role is Role.STATE:
        raise Refused(
            f"{name} updates the model's state from a combination of different examples inside of the "
            f"model{source}, but {parts}; write {_suggest_whole_batch(spec, split)}; {KEEP_IN_PARTS}"
        )
    raise Refused(
        f"{name} returns aux{jax.tree_util.keystr(path)}, which combines different examples inside of the "
        f"model{source}, but {parts}; return jd.metrics.Mean(value) for the mean of the parts' values"
    )


def make_passes_error(part: Part, split: Split, outline: Outline) -> Refused:
    """The error for a loss that would need too many passes over the parts."""
    feedback = outline.events.select(Feedback, outline.of_loss or outline.active).values()
    events = [x for x in outline.solved if x.reads_weights] or [
        x for x in feedback if x.source.reads_weights
    ]
    source = describe_source(events[0].equation) if events else ""
    return Refused(
        f"{part.trace.name} combines different examples inside of the model{source}, again and again, but "
        f"{describe_split(part.spec, split)}; write {_suggest_whole_batch(part.spec, split)}; {KEEP_IN_PARTS}"
    )


def make_trace_error(part: Part, split: Split, error: Exception) -> Refused:
    """The error for a loss that takes a part, but not the whole batch."""
    cause = _describe_cause(error)
    return Refused(
        f"{part.trace.name} fails for the whole batch{describe_error_source(error)} ({cause}), so its sums "
        f"over the examples cannot be found, and {describe_split(part.spec, split)}; take the number of "
        f"examples from the batch, as in len(x), or if the loss is a plain mean, write allow={SPLIT_BATCH!r}"
    )


def make_size_error(part: Part) -> Refused:
    """The error for a loss that needs larger parts."""
    error = part.trace.notes.shape_error
    times = part.trace.notes.least_multiple
    assert error is not None
    accumulate = part.spec.execution.accumulate
    advice = f"give each part {times} times as many"
    if accumulate % times == 0:
        advice = f"write accumulate={accumulate // times}"
    return Refused(
        f"{part.trace.name} fails for a part of size {max(part.lengths)}{describe_error_source(error)} "
        f"({_describe_cause(error)}); {advice}"
    )


def _describe_cause(error: Exception) -> str:
    return f"{type(error).__name__}: {error}".splitlines()[0]


def make_lengths_error(part: Part) -> Refused:
    """The error for a batch with two lengths, in which the loss looks up rows that another part may have."""
    parts = part.spec.execution.accumulate
    batch = resize_shapes(part.inputs.batch, part.axes, times=parts)
    return Refused(describe_lengths(batch, part.axes, parts=parts))


def reject_absent_workers(part: Part, doubt: Doubt) -> None:
    """Rejects a loss that needs the rows of all workers, some of which may drop out."""
    refuse_unless_allowed(
        MIXING,
        f"{part.trace.name} combines the examples of all workers{describe_source(doubt.equation)}, but some "
        "of them may drop out, so each can only combine its own",
        part.spec.execution.allow,
    )


def reject_own_batches(part: Part, split: Split, doubt: Doubt) -> None:
    """Rejects a loss that may be meant for the batch of a worker, or for that of all."""
    if part.spec.algorithm.active is not None:
        reject_absent_workers(part, doubt)
    refuse_unless_allowed(
        MIXING,
        f"{part.trace.name} combines different examples{describe_source(doubt.equation)}, and with "
        f"workers={split.workers} alone that may mean those of one worker or of all; for all, write "
        f"worker_axis='data' with global batches, since otherwise each worker can only combine its own",
        part.spec.execution.allow,
    )
