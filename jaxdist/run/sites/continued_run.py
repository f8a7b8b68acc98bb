"""Gives a new run the state that its site had in an earlier training; see `continue_from` of `jd.Joint`."""

import json
import re
from collections.abc import Collection, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.partition import get_frozen_arrays
from jaxdist.algorithms.local_updates.streaming_diloco import StreamingDilocoLocal
from jaxdist.algorithms.optax_tools.hyperparameters import replace_hyperparameters
from jaxdist.checkpoint import orbax_arrays
from jaxdist.errors import Refused
from jaxdist.execution.resize import resize
from jaxdist.execution.sharding.placement import put_global
from jaxdist.processes.context import RunContext
from jaxdist.processes.first_process import on_first_process, warn_in_first_process
from jaxdist.run.batch_loading import STREAM
from jaxdist.run.checks.task import Checked
from jaxdist.run.experiment import Experiment, trainer_of
from jaxdist.run.identity import fingerprint
from jaxdist.run.loop.restore_or_init import InitialState
from jaxdist.run.restore import warm_start
from jaxdist.run.sites import protocol_setup, registration
from jaxdist.run.sites.protocol_setup import OUTER_DUE, OUTER_REJOINED, OUTER_ROUND, OUTER_VERSION
from jaxdist.run.state import saved_state
from jaxdist.run.state.saved_state import CHECKPOINTS
from jaxdist.sites.exchange import earlier_training, optimizer_keys
from jaxdist.sites.exchange.outer_programs import OuterPrograms
from jaxdist.sites.exchange.site_workers import SiteWorkers
from jaxdist.sites.protocol.config import Position, ProtocolConfig
from jaxdist.sites.settings import Joint
from jaxdist.storage import manifest
from jaxdist.storage.metric_records import Sums
from jaxdist.storage.privacy_status import PRIVACY
from jaxdist.storage.stored_run import StoredRun

SENT = re.compile(r"local(\.algorithm)*\.sent\b")  # The leaves of `StreamingDilocoLocal.sent`.
# Counts in a plain chain of optax. Those inside a wrapper such as `MultiSteps` may not count every step.
SCHEDULE_COUNT = re.compile(r"local(\.algorithm)*\.inner(\[\d+\])+\.count")


def choose_checkpoint(joint: Joint, protocol: ProtocolConfig, earlier: Path) -> int:
    """The step of the first checkpoint with the outer state of `continue_at`, or else of an earlier one.

    A checkpoint in the middle of a round still has the outer state with which that round began.
    """
    by_outer_step: dict[int, int] = {}
    for step in manifest.list_saved_steps(earlier / CHECKPOINTS):
        extra = manifest.read_extra(earlier / CHECKPOINTS / str(step))
        _, start = extra.get(OUTER_ROUND) or (0, 0)
        next_round = protocol.applied_at(protocol.rounds_until(start) + 1)
        is_in_round = protocol.round_seconds is not None or step <= next_round
        if start and (step == start or (protocol.keeps_outer and is_in_round)):
            by_outer_step.setdefault(start, step)

    earlier_training.check_step(joint, by_outer_step, "resume the earlier training until it saves")
    if protocol.first_step in by_outer_step:
        return by_outer_step[protocol.first_step]

    older = [
        step
        for step in manifest.list_saved_steps(earlier / CHECKPOINTS)
        if step <= protocol.first_step
    ]
    if not older:
        raise Refused(
            f"{earlier} has no checkpoint up to step {protocol.first_step:,}: leave out continue_from, so "
            "that this site joins like a new one; with differential privacy, name its earlier ledger then"
        )
    return max(older)


def restore_earlier_state(
    experiment: Experiment,
    earlier: Path,
    step: int,
    context: RunContext,
    checked: Checked,
    new_fingerprint: Mapping[str, Any] | None,
) -> InitialState:
    """Restores the checkpoint of a step, and fits it to the new training. All processes call this."""
    joint = experiment.joint
    assert joint is not None, "only a site continues a training"
    on_first = partial(on_first_process, context.heartbeat)
    protocol = protocol_setup.make_protocol_config(experiment, joint)
    facts = on_first(partial(registration.describe_site, experiment, joint, checked.trained))
    on_first(partial(earlier_training.check_facts, earlier, facts))

    _warn_of_other_frozen(earlier, checked)
    state, old_extra = _read_checkpoint(experiment, earlier, step, context, checked)
    if PRIVACY in old_extra and experiment.privacy is None:
        raise Refused(
            f"{earlier} was trained with differential privacy, which further steps without it would undo: "
            "turn it on again"
        )
    hyperparameters = on_first(partial(_find_new_hyperparameters, earlier, new_fingerprint))
    state = replace_hyperparameters(state, hyperparameters)
    # The earlier training may have sent updates with the noise that follows this checkpoint.
    workers = SiteWorkers.from_trainer(checked.trainer)
    state = optimizer_keys.reseed(workers, state)

    position = _translate_position(old_extra, step, protocol)
    if position.is_lost:
        warn_in_first_process(
            f"{earlier} lacks the outer state of step {protocol.first_step:,}, so this site takes over that "
            f"of the others, and continues its own optimizer from step {step:,}"
        )
    elif on_first(partial(earlier_training.loses_progress, earlier, facts, protocol)):
        warn_in_first_process(earlier_training.describe_lost_progress(protocol.first_step))
        state = _drop_local_progress(workers, state, step)
        position = position._replace(rejoined=step)
    elif step > protocol.first_step:
        context.log(
            f"the outer state of step {protocol.first_step:,} is in the checkpoint of step {step:,}, so this "
            "site keeps its own steps between them"
        )

    extra = protocol_setup.as_extra(position, protocol)
    extra |= {name: old_extra[name] for name in (STREAM, PRIVACY) if name in old_extra}
    return InitialState(state, step, Sums(began=step), "other run", extra)


def _warn_of_other_frozen(earlier: Path, checked: Checked) -> None:
    trainer = checked.trainer
    if not jax.tree.leaves(get_frozen_arrays(trainer.abstract_state(checked.initial))):
        return
    names = earlier_training.find_other_frozen(
        earlier, trainer.init(checked.initial, share_frozen=True)
    )
    if names:
        warn_in_first_process(
            f"the frozen weights of this experiment, such as {names[0]}, differ from those of {earlier}; "
            "the training keeps the earlier ones, which a new site needs too"
        )


def _translate_position(extra: Mapping[str, Any], step: int, protocol: ProtocolConfig) -> Position:
    """The position of an earlier checkpoint among the rounds of the new training."""
    _, start = extra.get(OUTER_ROUND) or (0, 0)
    if start != protocol.first_step:
        return Position(is_lost=True)
    is_at_exchange = step == protocol.applied_at(protocol.opening_round + 1)
    return Position(
        protocol.opening_round,
        start,
        extra.get(OUTER_VERSION, ""),
        is_due=bool(extra.get(OUTER_DUE)) if protocol.round_seconds else is_at_exchange,
        rejoined=extra.get(OUTER_REJOINED, 0),
    )


def _read_checkpoint(
    experiment: Experiment, earlier: Path, step: int, context: RunContext, checked: Checked
) -> tuple[State, dict[str, Any]]:
    """The state and the extra of a checkpoint that may have another delay or number of workers."""
    about = json.loads(manifest.read_listed(earlier / CHECKPOINTS / str(step), "about/metadata"))
    local_shapes = {name: shape for name, shape, _ in about["leaves"] if name.startswith("local")}
    old_workers = next(iter(local_shapes.values()))[0]

    trainer = checked.trainer
    old_trainer = trainer
    like = trainer.abstract_state(checked.initial)
    if old_workers != trainer.workers:
        axes = experiment.execution.model_axes
        mesh = warm_start.make_mesh_for(old_workers, trainer.mesh, model_axes=axes)
        old_trainer = trainer_of(experiment, mesh=mesh, workers=old_workers)
        like = warm_start.split_further(old_trainer.abstract_state(checked.initial), mesh)

    had_delay = any(SENT.match(name) for name in local_shapes)
    state, extra = _read_with_new_schedules(
        earlier, step, _fit_delay(like, had_delay), local_shapes, context
    )
    outer = trainer.algorithm.outer_step
    state = _fit_delay(state, bool(outer and outer.delay))
    if old_trainer is not trainer:
        state, summary = resize(state, old_trainer, trainer, donate=True)
        context.log(f"this site had {old_workers} workers, and has {trainer.workers}: {summary}")
        extra.pop(STREAM, None)
    return state, extra


def _read_with_new_schedules(
    earlier: Path, step: int, like: State, stored_names: Collection[str], context: RunContext
) -> tuple[State, dict[str, Any]]:
    """Reads a state. A local schedule that replaces a constant learning rate counts from this step on."""
    structure = jax.tree.structure(like)
    leaves = orbax_arrays.leaves_with_paths(like)
    new_counts = {
        name for name, _ in leaves if SCHEDULE_COUNT.fullmatch(name) and name not in stored_names
    }
    stored_like = structure.unflatten(None if name in new_counts else x for name, x in leaves)
    try:
        restored = saved_state.read(earlier, stored_like, step=step, heartbeat=context.heartbeat)
    except Refused as error:
        cause = str(error).partition(": restore it")[0]
        raise Refused(
            f"this experiment cannot continue {earlier}, because {cause}: it needs an intact checkpoint and "
            "the same kinds of optimizers; in place of an earlier schedule, write optax.constant_schedule"
        ) from None
    assert restored is not None, "a named step is read or rejected"

    stored = iter(jax.tree.leaves(restored.state))
    arrays = []
    for name, x in leaves:
        if name in new_counts:
            arrays.append(put_global(np.full(x.shape, step, x.dtype), x.sharding))
        else:
            arrays.append(next(stored))
    return structure.unflatten(arrays), dict(restored.extra)


def _fit_delay(state: State, has_delay: bool) -> State:
    """Adds or removes the copy of the parameters that streaming needs only with a delay."""

    def is_streaming(node: Any) -> bool:
        return isinstance(node, StreamingDilocoLocal)

    def fit(node: Any) -> Any:
        if not is_streaming(node) or has_delay == (node.sent is not None):
            return node
        if not has_delay:
            return node._replace(sent=None)
        sent = jax.tree.map(lambda x: jnp.copy(x) if isinstance(x, jax.Array) else x, node.params)
        return node._replace(sent=sent)

    return jax.tree.map(fit, state, is_leaf=is_streaming)


def _find_new_hyperparameters(earlier: Path, new: Mapping[str, Any] | None) -> dict[str, float]:
    old = StoredRun.read(earlier).fingerprint
    return fingerprint.find_new_hyperparameters(old, new or {})


def _drop_local_progress(workers: SiteWorkers, state: State, step: int) -> State:
    programs = OuterPrograms(workers)
    programs.trace_message(state)
    return programs.rejoin(state, programs.read_agreed(state), programs.read_schedules(state), step)
