"""Rejects the algorithms, models and folders with which a user's loop cannot be a site."""

import re
from collections import defaultdict
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdist.adapter import selectors
from jaxdist.adapter.leaves import format_path, is_instance
from jaxdist.adapter.nnx_modules import is_kind
from jaxdist.adapter.roles import Untrained
from jaxdist.adapter.selectors import Selector
from jaxdist.adapter.split_model import list_entries, split
from jaxdist.adapter.structure import Role, flatten
from jaxdist.algorithms.base import Algorithm, State
from jaxdist.algorithms.optax_tools.skipped_steps import all_finite
from jaxdist.errors import NotFinite, Refused
from jaxdist.execution import program
from jaxdist.execution.checks.arguments import check_algorithm
from jaxdist.jaxprs import digests
from jaxdist.processes.first_process import warn_in_first_process
from jaxdist.sites import checks
from jaxdist.sites.exchange import sketches
from jaxdist.sites.exchange.site_workers import SiteWorkers
from jaxdist.sites.folder import agreement
from jaxdist.sites.settings import Joint
from jaxdist.storage import paths
from jaxdist.type_aliases import Log, Params
from jaxdist.utils import keys
from jaxdist.utils.policies import Identity, other_sketches

EXAMPLE = "jd.diloco(optax.identity(), optax.sgd(0.7, momentum=0.5), period=100)"
# The names of running statistics in Flax, Haiku, Keras and PyTorch.
STATISTICS = re.compile(
    r"batch_stats|\b(running|moving)_(mean|var)|\b(mean|var)_ema\b|\bvar(iance)?$"
)

OWNER_FILE = "joint_site.txt"  # In a workdir, it has the number of the site.


def check_settings(joint: Joint, algorithm: Algorithm, steps: int) -> None:
    """Rejects settings that concern the local steps or the evaluations, which belong to the loop."""
    check_algorithm(algorithm)
    outer = algorithm.outer_step
    if outer is not None and outer.weights is not None:
        raise Refused(
            "jd.Site and client_weights: leave them out; without clip= or a robust aggregator, write "
            "jd.Joint(..., weight=size) at every site"
        )
    checks.check_joint(
        joint, algorithm, steps=steps, workers=getattr(joint, "sites", 1), clock=None
    )
    assert outer is not None, "check_joint has checked it"
    checks.check_common_model(joint, algorithm)

    local_state_type = algorithm.rooms[-1] if algorithm.rooms else None
    fields = getattr(local_state_type, "_fields", ())
    if algorithm.features.rebuild or "params" not in fields or outer.averages_memory:
        raise Refused(
            f"jd.Site and {algorithm!r}: expected an algorithm without a wrapper such as jd.averaged and "
            f'without memory="averaged", because the loop takes the local steps; write {EXAMPLE}'
        )
    if not _is_identity(algorithm.inner):
        raise Refused(
            f"jd.Site would not use the inner optimizer of jd.{algorithm.name}, because the loop takes the "
            f"local steps: expected optax.identity(); write {EXAMPLE}"
        )
    if joint.share_metrics:
        raise Refused("share_metrics=True, but jd.Site has no evaluations to share: leave it out")


def _is_identity(optimizer: optax.GradientTransformation | None) -> bool:
    update = getattr(optimizer, "update", None)
    return getattr(update, "__code__", None) is getattr(optax.identity().update, "__code__", ())


def check_model(model: Any) -> None:
    """Rejects a training state in place of a model, because its optimizer would be exchanged too."""
    is_empty = is_instance(model, "flax.linen", "Module") or not flatten(model).leaves
    if is_empty or hasattr(model, "opt_state"):
        raise Refused(
            f"site.join got a {type(model).__name__}: expected the arrays of a model; write "
            "site.join(state.params, state.opt_state)"
        )


def check_finite(weights: Params, step: int) -> None:
    """Rejects a restored model that would fail at its next exchange, however the loop trains it."""
    if not jax.jit(all_finite)(weights):
        raise NotFinite(
            f"the restored model of step {step:,} is not finite: restore an earlier checkpoint, or start "
            "without one to continue from the newest round"
        )


def check_local_step(workers: SiteWorkers, state: State) -> None:
    """Rejects an algorithm whose local steps depend on the outer parameters, as those of FedProx do.

    The step is traced with the shared part of either of two states. The programs differ only if it is read.
    """
    algorithm = workers.algorithm

    def digest_step(shared_from: int) -> str:
        def take_step(*states: State) -> Params:
            state = states[0]._replace(shared=states[shared_from].shared)
            zero = jnp.float32(0)
            loss = {"key": keys.key(0), "value": zero, "objective": lambda params: zero}
            state = algorithm.update(algorithm.gradient_at(state), state, **loss)
            return algorithm.gradient_at(state)

        mapped = workers.map(take_step, (program.STATE_AXES, program.STATE_AXES), 0)
        return digests.digest_program(jax.make_jaxpr(mapped)(state, state))

    if algorithm.name == "federated" and digest_step(0) != digest_step(1):
        raise Refused(
            "jd.Site cannot apply correction=, because the loop takes the local steps: leave it out, and add "
            "the proximal term to the loss"
        )


def check_folder(root: Path, step: int) -> None:
    """Rejects a shared folder that is missing, because the site would silently train alone in a new one."""
    if not paths.is_remote(root):
        folder = root if root.exists() else root.parent
        if not folder.is_dir():
            raise Refused(
                f"{folder} is not a folder: expected a place that all sites share; mount its disk, or "
                "create it"
            )
    if step and not agreement.read(root):
        raise Refused(
            f"step={step}, but {root} holds no training to resume: mount its disk, or bring it back; to "
            "continue another training here, give jd.Joint continue_from= and continue_at=; to begin a new "
            "one from this model alone, write step=0"
        )


def claim_workdir(workdir: Path, site: int) -> None:
    """Rejects the folder of another site, whose residuals and records this one would replace."""
    file = workdir / OWNER_FILE
    paths.create(file, str(site))
    owner = paths.read(file).decode(errors="replace")
    if owner != str(site):
        raise Refused(f"{workdir} belongs to site {owner}: give site {site} a workdir of its own")


def warn_of_half_precision(params: Params) -> None:
    """The outer state has the dtype of the parameters."""
    narrow = [x.dtype for x in jax.tree.leaves(params) if x.dtype.itemsize < 4]
    if narrow:
        warn_in_first_process(
            f"the outer optimizer works in {narrow[0]}, which rounds small outer steps away; hand "
            "over float32 master weights"
        )


def check_statistics(model: Any, untrained: Untrained) -> None:
    """Rejects weights that are named like statistics, because only the user knows what they are."""
    suspects = [x for x in _name_floats(model, untrained)[Role.TRAINED] if STATISTICS.search(x)]
    if suspects:
        raise Refused(
            f"some weights are named like running statistics ({_summarize(suspects)}), and an outer "
            'momentum can make a variance negative; hand over {"params": ..., "batch_stats": ...}, name '
            "the statistics with jd.Site(..., mutable=...), or write mutable=[] if they are trained"
        )


def report_roles(model: Any, untrained: Untrained, log: Log) -> None:
    """Says which arrays are taken for weights."""
    names = _name_floats(model, untrained)
    log(
        f"the outer optimizer takes these arrays for weights: {_summarize(names[Role.TRAINED])}; "
        f"statistics: {_summarize(names[Role.MUTABLE])}; frozen: {_summarize(names[Role.FROZEN])}"
    )


def _name_floats(model: Any, untrained: Untrained) -> dict[Role, list[str]]:
    names: dict[Role, list[str]] = defaultdict(list)
    for entry, array in list_entries(split(model, untrained)):
        if jnp.issubdtype(jnp.result_type(array), jnp.inexact):
            names[entry.role].append(format_path(entry.path) or "the model")
    return names


def find_counters(model: Any, counters: Selector | None, untrained: Untrained) -> list[str]:
    """The paths of the arrays that count steps. Nothing but a declaration tells them from other integers."""
    if counters is not None:
        flat = flatten(model)
        selection = selectors.as_tuple("counters", counters)
        indices = {i for x in selection for i in selectors.select("counters", x, flat)}
        arrays = {format_path(flat.entries[i].path): flat.leaves[i].value for i in indices}
        for path, array in sorted(arrays.items()):
            if not jnp.issubdtype(jnp.result_type(array), jnp.integer):
                raise Refused(f"counters= selects {path}, which is no integer: leave it out")
        return list(arrays)

    integers = [
        format_path(entry.path)
        for entry, array in list_entries(split(model, untrained))
        if entry.role == Role.MUTABLE
        and jnp.issubdtype(jnp.result_type(array), jnp.integer)
        and not jnp.ndim(array)
        and not is_kind(entry.variable, "RngState")
    ]
    if integers:
        raise Refused(
            f"the model has mutable integers ({_summarize(integers)}), which are not exchanged; name those "
            f"that count steps, as in Haiku's BatchNorm, with jd.Site(..., counters={integers[:1]}), so that "
            "they skip steps with the site, or write counters=[]"
        )
    return []


def _summarize(names: list[str]) -> str:
    if len(names) > 4:
        return f"{names[0]}, {names[-1]} and {len(names) - 2} more"
    return ", ".join(names) or "none"


def sketch_frozen(model: Any, untrained: Untrained) -> dict[str, list[float]]:
    """Sketches the frozen floating-point arrays of a model, by their paths."""
    return {
        format_path(entry.path): sketches.sketch_array(x)
        for entry, x in list_entries(split(model, untrained))
        if entry.role == Role.FROZEN and x.size and jnp.issubdtype(x.dtype, jnp.inexact)
    }


def check_frozen(before: Identity, model: Any, untrained: Untrained) -> None:
    """Rejects a loop that changes an array which is never sent."""
    if not before:
        return
    names = other_sketches(before, sketch_frozen(model, untrained), tolerance=1e-6)
    if names:
        raise Refused(
            f"the loop has changed {names[0]}, which is frozen and not sent, so the sites would end with "
            "different models: give it optax.set_to_zero(), or leave it out of frozen="
        )
