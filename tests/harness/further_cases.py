"""Leaves `.ci/run` one case of each table that is `medium` or `slow`, and marks the others as `further`."""

import zlib
from collections import defaultdict

import pytest

from harness import durations

# Each case of these is the only test of a page, an algorithm or a release, so none may be `slow` alone.
ALWAYS = (
    "tests/project/test_readme.py",
    "tests/project/test_tutorial.py",
    "tests/project/test_guides.py",
    "tests/project/test_examples.py::test_an_example_prints_what_its_docstring_shows",
    "tests/project/test_examples.py::test_a_notebook_prints_what_it_shows",
    "tests/fresh",
    "tests/project/test_tpu_vm.py",
    "tests/processes/test_two_sites.py",
    "tests/tasks/tables/test_table_sites.py",
    "tests/tasks/language_modeling/test_language_guide.py",
    "tests/catalogue/test_conformance.py::test_a_method_equals_its_dense_matrix_recursion",
    "tests/releases/test_interface.py",
)
WHOLE_TABLES = (
    *ALWAYS,
    # A missed case of these would be a wrong gradient, a leak, or stored data that no longer open.
    "tests/execution/test_whole_batch",
    "tests/execution/test_split_",
    "tests/execution/test_generated_losses.py",
    "tests/adapter/test_contract.py::test_a_run_is_resumed",
    "tests/dp_sgd/test_private_runs.py::test_a_model_or_an_optimizer",
    "tests/releases/stored/test_stored_runs.py::test_a_killed_run",
    "tests/releases/stored/test_stopped_runs.py::test_stopped_sites",
    "tests/releases/stored/test_stopped_runs.py::test_a_ledger",
    # These cost little after their first case.
    "tests/algorithms/features/test_absent_workers.py::test_a_method_that_has_shared_state",
    "tests/algorithms/features/test_pairs.py::test_any_other_pair",
    "tests/algorithms/features/test_pairs.py::test_the_manual",
    "tests/algorithms/test_references_gossip.py",
    "tests/data/test_adapters.py",
    "tests/models/test_peft_adapters.py::test_an_option",
    "tests/processes/supervise/test_status.py",
    "tests/processes/test_same_values.py",
    "tests/tasks/tables/test_estimator.py",
    "tests/topology",
)


def mark_further_cases(items):
    """Keeps the fastest case. A checksum decides among short ones, so that it is not always the first."""
    seconds = durations.read_seconds()
    tables = defaultdict(list)
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        is_candidate = "essential" in marks if "slow" in marks else "medium" in marks
        if is_candidate and not item.nodeid.startswith(WHOLE_TABLES):
            # A case for another library runs in another environment, and tests something of its own.
            tables[item.nodeid.partition("[")[0], "interop" in marks].append(item)

    for cases in tables.values():
        chosen = min(cases, key=lambda x: (seconds.get(x.nodeid, 0), zlib.crc32(x.nodeid.encode())))
        for item in cases:
            if item is not chosen:
                item.add_marker(pytest.mark.further)
