"""Keeps some outer states of a `jd.Site` in its private folder, so that another training can continue them.

They have the format of a snapshot, and are numbered by their step.
"""

from collections.abc import Callable
from pathlib import Path

from jaxdist.algorithms.base import State
from jaxdist.algorithms.features import partition
from jaxdist.algorithms.optax_tools.hyperparameters import (
    find_hyperparameters,
    replace_hyperparameters,
)
from jaxdist.errors import Refused
from jaxdist.processes.context import RunContext
from jaxdist.processes.first_process import on_first_process, warn_in_first_process
from jaxdist.processes.global_arrays import whole_array
from jaxdist.sites.exchange import earlier_training, residual_files
from jaxdist.sites.exchange.outer_programs import OuterPrograms
from jaxdist.sites.exchange.pruning import prune_on_all_hosts
from jaxdist.sites.exchange.site_arrays import SiteArrays, abstract_like
from jaxdist.sites.folder import messages
from jaxdist.sites.folder.message_headers import read_header, snapshot_folder
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.protocol.config import Position, ProtocolConfig
from jaxdist.sites.protocol.records import Header

OUTER_STATES = "joint_outer_states"
FOLDER = snapshot_folder(0)


def list_steps(workdir: Path) -> list[int]:
    """The steps of the outer states in a private folder."""
    return Shared(workdir / OUTER_STATES).list_numbers(FOLDER, messages.HEAD)


def is_due(config: ProtocolConfig, before: int, after: int) -> bool:
    """Whether a loop that has gone from one round to another has passed a multiple of the interval."""
    interval = config.snapshots * config.period
    return config.applied_at(after) // interval > config.applied_at(before) // interval


def prepare_write(
    arrays: SiteArrays,
    programs: OuterPrograms,
    *,
    config: ProtocolConfig,
    position: Position,
    context: RunContext,
    keep: int,
) -> Callable[[], None] | None:
    """Copies the outer state of the newest round to the host. All processes call this function.

    Returns:
      A function that stores it and removes old ones, in any thread; None if it is stored already.
    """
    context = context._replace(folder=context.folder / OUTER_STATES)
    store = Shared(context.folder)
    # A state that was stored at its own step also has the local model of that step.
    stored = on_first_process(context.heartbeat, lambda: read_header(store, FOLDER, position.start))
    if stored and Header(*stored).version == position.version:
        return None
    if config.has_feedback:
        residual_files.write(arrays, position.start, context, keep + 1)

    tree = {"agreed": programs.read_agreed(arrays.state)}
    if config.is_streaming:
        tree["local"] = partition.inner_state(arrays.state).local
    header = Header(position.version, step=arrays.step)
    prepared = messages.prepare(tree, header)

    def find_oldest() -> int:
        return min(store.list_numbers(FOLDER, messages.HEAD)[-keep:])

    def write() -> None:
        with messages.use_channel(" of outer states"):  # A snapshot may be on its way.
            messages.write(store, FOLDER, position.start, prepared)
            prune_on_all_hosts(store, FOLDER, find_oldest, context.heartbeat)

    return write


def read(
    workdir: Path,
    state: State,
    programs: OuterPrograms,
    *,
    config: ProtocolConfig,
    loses_progress: bool,
) -> tuple[State, Position]:
    """Restores the outer state with which a continuation begins; donates the initial state."""
    store = Shared(workdir / OUTER_STATES)
    step = config.first_step
    programs.trace_message(state)
    hyperparameters = {
        path: float(whole_array(x)) for path, x in find_hyperparameters(state).items() if not x.ndim
    }
    like = {"agreed": abstract_like(programs.read_agreed(state))}
    try:
        tree, header = messages.read(store, FOLDER, step, like)
    except Refused as error:
        raise Refused(
            f"this site cannot continue {workdir}: {error}; keep the model and the kind of outer optimizer"
        ) from None

    state = programs.rejoin(state, tree.pop("agreed"), [], step)
    state = replace_hyperparameters(state, hyperparameters)
    position = Position(config.opening_round, step, header.version)

    # A loop that was stopped in a later round has stored the local model of that step.
    if loses_progress or (config.is_streaming and header.step != step):
        warn_in_first_process(earlier_training.describe_lost_progress(step))
        return state, position._replace(rejoined=step)
    if config.is_streaming:
        inner = partition.inner_state(state)
        tree, _ = messages.read(store, FOLDER, step, {"local": abstract_like(inner.local)})
        state = partition.with_inner_state(state, inner._replace(local=tree["local"]))
    return state, position
