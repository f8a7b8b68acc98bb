"""The first cell of each notebook installs jaxdist. `.ci/notebooks` really does so."""

import glob
import json
import shutil
import subprocess
from importlib import metadata
from types import SimpleNamespace

import pytest
import runs


def read_first_cell(notebook):
    cells = json.loads(notebook.read_text())["cells"]
    return next("".join(cell["source"]) for cell in cells if cell["cell_type"] == "code")


CELLS = [*map(read_first_cell, (runs.ROOT / "examples").glob("*.ipynb"))]
URL = "git+https://example.invalid/jaxdist"


@pytest.fixture
def session(monkeypatch):
    """The packages of a kernel, whose pip records its requirement and applies `upgrades`."""
    state = SimpleNamespace(versions={"jax": "0.7.2"}, upgrades={}, requirements=[], variables={})

    def run_pip(command, **options):
        state.requirements.append(command[-1])
        state.versions |= state.upgrades
        return SimpleNamespace(returncode=0)

    def list_distributions():
        return [SimpleNamespace(metadata={"Name": k}, version=x) for k, x in state.versions.items()]

    monkeypatch.setattr(subprocess, "run", run_pip)
    monkeypatch.setattr(metadata, "distributions", list_distributions)
    monkeypatch.setattr(metadata, "packages_distributions", lambda: {"jax": ["jax"]})
    monkeypatch.setattr(shutil, "which", lambda name: None)
    monkeypatch.setattr(glob, "glob", lambda pattern: [])
    return state


def run_cell(session, source):
    exec(CELLS[0].replace('SOURCE = ""', f"SOURCE = {source!r}"), session.variables)


def test_all_notebooks_begin_with_the_same_cell():
    assert len({*CELLS}) == 1


@pytest.mark.parametrize(
    ("plugin", "extra"),
    [
        ("jaxlib", ""),
        ("libtpu", "[tpu]"),
        ("jax_cuda12_plugin", "[cuda12]"),
        ("jax-cuda13-plugin", "[cuda]"),
    ],
)
def test_the_plugin_of_a_session_is_upgraded_with_jax(session, plugin, extra):
    session.versions[plugin] = "0.7.2"
    run_cell(session, URL)
    assert session.requirements == [f"jaxdist{extra} @ {URL}"]


def test_without_a_source_nothing_is_installed(session):
    with pytest.raises(RuntimeError, match="set SOURCE"):
        run_cell(session, "")
    assert not session.requirements


def test_a_kernel_that_has_imported_the_older_jax_must_restart(session):
    session.upgrades = {"jax": "0.12.2"}
    for _ in range(2):
        with pytest.raises(RuntimeError, match="restart the kernel"):
            run_cell(session, URL)


@pytest.mark.parametrize(
    ("end", "prefix"), [("", "git+"), (".git", "git+"), ("-0.6.0.whl?x=1", "")]
)
def test_the_url_of_a_repository_needs_no_prefix(session, end, prefix):
    url = f"https://example.invalid/jaxdist{end}"
    run_cell(session, url)
    assert session.requirements == [f"jaxdist @ {prefix}{url}"]


def test_an_ssh_address_may_be_written_as_github_shows_it(session):
    run_cell(session, "git@example.invalid:lab/jaxdist.git")
    assert session.requirements == ["jaxdist @ git+ssh://git@example.invalid/lab/jaxdist.git"]


def test_an_interrupted_upgrade_needs_a_restart_too(session, monkeypatch):
    def upgrade_and_interrupt(command, **options):
        session.versions["jax"] = "0.12.2"
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(subprocess, "run", upgrade_and_interrupt)
        with pytest.raises(KeyboardInterrupt):
            run_cell(session, URL)
    with pytest.raises(RuntimeError, match="restart the kernel"):
        run_cell(session, URL)
