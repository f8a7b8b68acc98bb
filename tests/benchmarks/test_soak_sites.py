"""The soak of three sites: a short one with real faults, and that its audit notices what is wrong."""

from types import SimpleNamespace

import numpy as np
import pytest
import runs

from benchmarks.fault_tolerance import soak_sites
from jaxdist.sites.folder.message_headers import Header
from jaxdist.sites.folder.rounds import CountedUpdate, Round


@pytest.mark.slow
@pytest.mark.processes
def test_sites_that_are_killed_frozen_and_damaged_count_every_update_once(tmp_path):
    burst = {"kill": 1, "freeze": 2, "damage": 0}
    result = soak_sites.soak(
        tmp_path, [burst], seed=0, steps=700, round_seconds=3.0, base=runs.environment()
    )
    assert result["faults"] == dict.fromkeys(burst, 1)
    # There are only about eight rounds, so that one late update moves a share by a tenth.
    assert soak_sites.is_sound(result, close=0.25), result


@pytest.mark.parametrize(
    ("tokens", "model", "wrong"),
    [
        ("abc", [1, 1, 1], {}),
        ("ab", [1, 1, 0], {"lost": 1}),
        ("abcc", [1, 1, 2], {"counted_twice": 1}),
        ("abc", [1, 1, 2], {"model_has_the_counted_steps": False}),
    ],
)
def test_the_audit_notices_a_lost_update_and_one_that_counts_twice(tokens, model, wrong):
    heads = {x: (job, 1, Header(step=1, steps=1)) for job, x in enumerate("abc")}
    each = (CountedUpdate(heads[x][0], 1, 1, 1.0, 1, x) for x in tokens)
    rounds = {n: Round([], deliveries=[x]) for n, x in enumerate(each, 1)}
    witness = SimpleNamespace(rounds=rounds, heads=heads, spoiled=set())
    result = soak_sites.audit(witness, [np.float32(model)[:, None]] * 3)
    assert result | wrong == result
    assert soak_sites.is_sound(result) == (not wrong)


@pytest.mark.parametrize(("spoiled_round", "too_late", "lost"), [(1, 1, 0), (2, 0, 1)])
def test_the_audit_excuses_only_the_rewrite_of_a_damaged_update(spoiled_round, too_late, lost):
    places = {"a": (0, 1), "b": (1, 1), "damaged": (2, spoiled_round), "uncounted": (2, 1)}
    heads = {x: (*place, Header(step=1, steps=1)) for x, place in places.items()}
    rounds = {1: Round([], deliveries=[CountedUpdate(heads[x][0], 1, 1, 0.5, 1, x) for x in "ab"])}
    witness = SimpleNamespace(rounds=rounds, heads=heads, spoiled={"damaged"})
    result = soak_sites.audit(witness, [np.float32([[0.5], [0.5], [0]])] * 3)
    assert (result["written_again_too_late"], result["lost"]) == (too_late, lost)
