"""The facts that all sites of a training must have in common, whichever loop takes their steps."""

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jaxdist.algorithms.base import Algorithm
from jaxdist.algorithms.features.decays import describe_decay
from jaxdist.dp_sgd.settings import DPSGD
from jaxdist.jaxprs import digests
from jaxdist.jaxprs.digests import describe_shapes
from jaxdist.processes import barriers
from jaxdist.sites import checks, consortium, protection
from jaxdist.sites.exchange import earlier_training, protocol_config
from jaxdist.sites.folder import agreement
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.identity.hyperparameter_fingerprint import OUTER
from jaxdist.sites.key_files import Keys
from jaxdist.sites.protocol.config import Position, ProtocolConfig
from jaxdist.sites.settings import Joint, read_keys
from jaxdist.storage import home, paths
from jaxdist.storage.run_files import FACTS
from jaxdist.type_aliases import Params
from jaxdist.utils.policies import ALL_BY_DEFAULT, FORMULA, MEANING
from jaxdist.utils.result_warnings import warn


def open_shared_folder(joint: Joint) -> Shared:
    """Opens the shared folder in all processes, which all raise `Refused` if one lacks the right key."""
    with barriers.share_refusal("key"):
        return agreement.open_folder(joint.root, read_keys(joint))


def check_protection(joint: Joint, privacy: DPSGD | None, workdir: Path | None) -> None:
    """Rejects a site that protects its data less than the others, or than is safe. It writes nothing."""
    check_consortium(joint, privacy, workdir)
    protection.check_key(joint)
    shared, recorded = agreement.load_training(joint.root, read_keys(joint))
    protection.check_privacy(joint, shared, recorded, is_private=privacy is not None)


def check_consortium(joint: Joint, privacy: DPSGD | None, workdir: Path | None) -> None:
    """Holds a site to its consortium file, and compares that with the training's."""
    keys = read_keys(joint)
    if keys.signer is None:
        return
    consortium.check_protection(joint, privacy)
    change = consortium.compare_terms(
        joint.root,
        agreement.read_facts(joint.root, keys),
        consortium.describe_terms(joint),
        is_member=workdir is not None and agreement.has_joined(joint.root, workdir),
    )
    if change:
        warn(change)


def collect_common_facts(
    joint: Joint,
    config: ProtocolConfig,
    algorithm: Algorithm,
    params: Params,
    meaning: Mapping[str, str],
    *,
    is_private: bool,
) -> dict[str, Any]:
    """The facts that must be equal at all sites, whichever loop takes their local steps."""
    outer = algorithm.outer_step
    assert outer is not None, "the caller has checked it"
    recorded = agreement.read_facts(joint.root, read_keys(joint))
    return {
        "jobs": joint.sites,
        "algorithm": algorithm.name,
        "period": outer.period,
        "decay of the EMA": describe_decay(algorithm.features.decay),
        "steps": config.steps,
        # The meaning is compared before the parameters, because their shapes follow from it.
        **{f"{MEANING}{name}": x for name, x in meaning.items()},
        "parameters": describe_shapes(params),
        "compressor": repr(joint.compressor),
        "reducer": repr(outer.reducer),
        "personal": [],
        "topology": repr(joint.topology),
        "quorum below jobs or round_seconds": not joint.is_lockstep,
        "round_seconds given": joint.round_seconds is not None,
        # A private site may need more for itself, and still trains with the others.
        "min_sites": checks.choose_min_sites(joint, outer, recorded),
        **({ALL_BY_DEFAULT: True} if checks.needs_all_by_default(recorded) else {}),
        **protection.describe_privacy(joint, is_private=is_private),
        "weight given": bool(config.weight),
        "client_weights": digests.digest_texts([repr(outer.weights)]) if outer.weights else None,
        **consortium.describe_terms(joint),
        **earlier_training.describe_origin(joint),
        **protocol_config.describe_route(joint, outer, params, recorded),
    }


def name_formulas(formulas: Mapping[str, str]) -> dict[str, str]:
    """Names digests so that only sites with the same versions compare them."""
    # Earlier releases traced the outer optimizer together with the mean over their workers.
    names = {OUTER: f"{OUTER}, alone"}
    tracing = hash_versions()
    return {
        f"{FORMULA}{names.get(name, name)}, traced by {tracing}": x for name, x in formulas.items()
    }


def hash_versions() -> str:
    """A digest of the versions that can change a traced program."""
    return digests.digest_texts(sorted(digests.collect_versions().items()))


def join(
    joint: Joint, folder: Path, position: Position, *, facts: Mapping[str, Any], keys: Keys
) -> None:
    """Notes in the private folder of a site to which training it belongs, whose record has these facts."""
    key_file = home.expand_home(os.fspath(joint.key_file)) if joint.key_file else None
    agreement.join(
        joint.root,
        folder,
        taken=position.rounds_reached,
        version=position.version,
        key_file=key_file,
    )
    # A continuation may have other keys, with which it could not open the record.
    if keys.shared_key is not None or keys.signer is not None:
        paths.write(folder / FACTS, json.dumps(facts))
