"""The memory of every case falls with the devices of a worker, and its steps stay the same (`scaling.py`)."""

import os
import runpy
import subprocess
import sys

import pytest
import scaling
from runs import ROOT
from support import scaling_cases

# The cases that cannot scale. They warn with the size instead, and docs/sharding.md lists them.
WHOLE = {"random_k: all_reduce", "random_k: feedback"}


def each_of(cases):
    pairs = [(name, layout) for name in cases for layout in scaling.LAYOUTS]
    return lambda test: pytest.mark.slow(pytest.mark.parametrize(("name", "layout"), pairs)(test))


def check(name, layout):
    command = [sys.executable, scaling.__file__, name, "--layouts", layout]
    # The flags that speed up the other tests would change what is fused, and with it the memory.
    environment = {**os.environ, "XLA_FLAGS": ""}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    results = {x.split()[0]: "FAILS" not in x for x in done.stdout.split("\n")[0].split(" | ")[1:]}
    assert [*results] == [*scaling.CHECKS], done.stdout + done.stderr
    assert results["equal"], done.stdout
    assert all(results.values()) == (name not in WHOLE), done.stdout
    assert ("warns:" in done.stdout) == (name in WHOLE), done.stdout


@each_of(scaling_cases.ALGORITHMS)
def test_an_algorithm_scales_or_warns(name, layout):
    check(name, layout)


@each_of(scaling_cases.COMPRESSORS)
def test_a_compressor_scales_or_warns(name, layout):
    check(name, layout)


@each_of(scaling_cases.AGGREGATORS)
def test_an_aggregator_scales_or_warns(name, layout):
    check(name, layout)


@each_of(scaling_cases.FEATURES)
def test_a_feature_scales_or_warns(name, layout):
    check(name, layout)


def test_every_feature_has_a_case():
    features = runpy.run_path(str(ROOT / "tests/features/feature_pairs.py"))["FEATURES"]
    covered = {name.split(":")[0] for name in scaling_cases.CASES}
    # Compressors are named after themselves, every case is resized, and sites have programs of their own.
    assert features.keys() - covered == {"compressor", "resize", "joint"}
