"""The memory of every case falls with the devices of a worker, and its steps stay the same (`scaling.py`)."""

import itertools
import runpy
import subprocess
import sys

import jax
import pytest
import runs
import scaling
from cases import sample
from support import scaling_cases

# The cases that cannot scale. They warn with the size, and docs/reference/sharding_reference.md lists them.
WHOLE = {"random_k: all_reduce", "random_k: feedback"}


# These run in every layout, because they keep copies of the model in different parts of the state.
IN_EVERY_LAYOUT = {
    "diloco: nesterov",
    "sharded_all_reduce: momentum",
    "personal: a pool",
    "ema: gossip",
}
# Of the further variants of an algorithm, these keep another kind of state than the first.
WITH_OTHER_STATE = {
    "sharded_all_reduce: leaves",
    "sharded_all_reduce: matrices",
    "streaming_diloco: spread",
    "federated: a pool",
    "downpour: sharded",
    "push_sum: one-way rounds, delay 3",
}
IN_CI = [("diloco: nesterov", "annotated"), ("sharded_all_reduce: momentum", "tensor")]


def list_algorithms():
    """The first variant of each algorithm, and the variants that keep other state."""
    first = {name.partition(":")[0]: name for name in reversed([*scaling_cases.ALGORITHMS])}
    kept = {*first.values(), *WITH_OTHER_STATE, *IN_EVERY_LAYOUT}
    return [name for name in scaling_cases.ALGORITHMS if name in kept]


def each_of(cases, *, variants_take_turns, in_ci=None):
    """Parametrizes a test with cases and their layouts.

    The layout `tensor` asks the most: it splits two axes of each array, by a function of the user. The others
    split one axis, and differ in how it is chosen. So whatever has code of its own is checked in `tensor`.
    If `variants_take_turns`, the further cases of an algorithm or a compressor get the other layouts instead.
    """
    other_layouts = itertools.cycle(["default", "annotated", "gpt"])
    subjects = set()
    pairs = []
    for name in cases:
        subject = name.partition(":")[0]
        if name in IN_EVERY_LAYOUT:
            pairs += [(name, layout) for layout in scaling.LAYOUTS]
        elif variants_take_turns and subject in subjects:
            pairs.append((name, next(other_layouts)))
        else:
            pairs.append((name, "tensor"))
        subjects.add(subject)
    return pytest.mark.parametrize(("name", "layout"), sample(pairs, in_ci))


def check(name, layout):
    command = [sys.executable, scaling.__file__, name, "--layouts", layout]
    # Many cases have the same programs for `init` and `readout`.
    environment = runs.environment(
        JAX_COMPILATION_CACHE_DIR=jax.config.jax_compilation_cache_dir,
        JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS="0",
    )
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    results = {x.split()[0]: "FAILS" not in x for x in done.stdout.split("\n")[0].split(" | ")[1:]}
    assert [*results] == [*scaling.CHECKS], done.stdout + done.stderr
    assert results["equal"], done.stdout
    assert all(results.values()) == (name not in WHOLE), done.stdout
    assert ("warns:" in done.stdout) == (name in WHOLE), done.stdout


@pytest.mark.medium
@pytest.mark.processes
@each_of(list_algorithms(), variants_take_turns=True, in_ci=IN_CI)
def test_an_algorithm_scales_or_warns(name, layout):
    check(name, layout)


@pytest.mark.medium
@pytest.mark.processes
@each_of(scaling_cases.COMPRESSORS, variants_take_turns=True)
def test_a_compressor_scales_or_warns(name, layout):
    check(name, layout)


@pytest.mark.slow
@pytest.mark.processes
@each_of(scaling_cases.AGGREGATORS, variants_take_turns=False)
def test_an_aggregator_scales_or_warns(name, layout):
    check(name, layout)


@pytest.mark.medium
@pytest.mark.processes
@each_of(scaling_cases.FEATURES, variants_take_turns=False)
def test_a_feature_scales_or_warns(name, layout):
    check(name, layout)


def test_every_feature_has_a_case():
    features = runpy.run_path(str(runs.ROOT / "tests/algorithms/features/feature_pairs.py"))[
        "FEATURES"
    ]
    covered = {name.split(":")[0] for name in scaling_cases.CASES}
    # Compressors are named after themselves, every case is resized, and sites have programs of their own.
    # Spread examples replicate the model, so its memory does not fall.
    assert features.keys() - covered == {"compressor", "resize", "joint", "spreading"}
