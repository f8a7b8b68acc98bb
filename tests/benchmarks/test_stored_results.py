"""A stored result is reused only by the code that made it, and a measurement names its commit."""

import importlib
import itertools
import json
import subprocess

import pytest
from runs import CONFIGS

from benchmarks.convergence import results
from benchmarks.harness import provenance
from jaxdist.errors import Refused


@pytest.fixture(autouse=True)
def checkout(tmp_path, monkeypatch):
    """A small checkout, in which every call behaves like that of a new process."""
    for folder in provenance.SOURCES:
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "a.py").write_text("rate = 1")
    monkeypatch.setattr(provenance, "ROOT", tmp_path)
    monkeypatch.setattr(provenance, "list_versions", lambda: ["optax==1"])
    monkeypatch.setattr(provenance, "identify_code", provenance.identify_code.__wrapped__)
    return tmp_path


def test_other_options_sources_or_versions_are_measured_again(checkout, monkeypatch):
    calls = itertools.count()

    def measure(seed=0):
        return provenance.load_or_run(checkout / "runs", lambda seed: next(calls), seed=seed)

    assert [measure(), measure(seed=1)] == [0, 1]
    (checkout / "configs/README.md").write_text("a new table")
    assert measure() == 0
    for call, folder in enumerate(("jaxdist", "configs", "benchmarks"), start=2):
        (checkout / folder / "a.py").write_text("rate = 2")
        assert measure() == call
    monkeypatch.setattr(provenance, "list_versions", lambda: ["optax==2"])
    assert measure() == 5


def test_a_result_is_not_stored_if_the_code_changes_meanwhile(checkout):
    with pytest.raises(Refused, match="changed during"):
        provenance.load_or_run(checkout / "runs", (checkout / "jaxdist/b.py").touch)
    assert not (checkout / "runs").exists()


def test_the_runs_of_the_configs_have_a_folder_for_each_code(checkout, monkeypatch):
    folders = set()
    monkeypatch.setattr(results, "methods_of", lambda file: [""])
    monkeypatch.setattr(results, "result", lambda *_, folder, **options: folders.add(folder))
    monkeypatch.setattr(results, "write", lambda *_: "")
    for rate in (1, 1, 2):
        (checkout / "jaxdist/a.py").write_text(f"rate = {rate}")
        results.measure(fields=("digits",))
    assert len(folders) == 2


def test_a_study_marks_its_rows_and_counts_those_of_other_code(checkout, monkeypatch, capsys):
    monkeypatch.syspath_prepend(CONFIGS / "studies")
    study = importlib.import_module("all_methods")
    monkeypatch.setattr(
        study, "measured", lambda name, *_, **__: [{"method": name, "split": "iid"}]
    )
    output = checkout / "table.json"
    for name in ("gossip", "diloco"):
        (checkout / "jaxdist/a.py").write_text(name)
        study.study(methods=(name,), output=output)

    old, new = json.loads(output.read_text())["rows"]
    assert old["code"] != new["code"] == provenance.identify_code()
    assert "1 of 2 rows were measured with other code" in capsys.readouterr().out


def test_a_measurement_names_its_commit_and_any_changes(checkout):
    def run_git(*words):
        command = ["git", "-c", "user.name=a", "-c", "user.email=a", *words]
        return subprocess.check_output(command, cwd=checkout, text=True).strip()

    assert provenance.describe_commit() == "an unknown commit"
    run_git("init")
    run_git("add", ".")
    run_git("commit", "--no-gpg-sign", "-m", "Begin")
    commit = run_git("rev-parse", "--short", "HEAD")
    (checkout / "configs/README.md").write_text("a new table")
    assert provenance.describe_commit() == f"commit {commit}"

    (checkout / "jaxdist/b.py").touch()
    assert provenance.describe_commit() == f"commit {commit} with uncommitted changes"
