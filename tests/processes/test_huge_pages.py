"""Commands that train restart once with huge pages, where the system leaves these to programs."""

import os
import sys

import pytest

from jaxdist.processes import huge_pages

SCRIPT = ["/bin/jaxdist", "train", "my config.py"]
MODULE = ["-m", "jaxdist", *SCRIPT[1:]]


@pytest.fixture
def restarts(tmp_path, monkeypatch):
    """A function that returns the command and the variable of the restart, or None."""

    def of(words, *, enabled="always [madvise] never", tunables=""):
        file = tmp_path / "enabled"
        if enabled:
            file.write_text(enabled)
        started = []
        monkeypatch.setattr(huge_pages, "ENABLED", file)
        monkeypatch.setattr(os, "execv", lambda program, command: started.append(command))
        monkeypatch.setattr(sys, "argv", SCRIPT)
        monkeypatch.setattr(sys, "orig_argv", ["python", *words])
        monkeypatch.setenv(huge_pages.VARIABLE, tunables)
        huge_pages.restart_with_huge_pages()
        return (started[0], os.environ[huge_pages.VARIABLE]) if started else None

    return of


@pytest.mark.parametrize("words", [SCRIPT, MODULE])
def test_the_command_restarts_with_the_same_arguments(restarts, words):
    assert restarts(words) == ([sys.executable, *words], "glibc.malloc.hugetlb=1")


def test_other_settings_of_malloc_stay(restarts):
    _, variable = restarts(SCRIPT, tunables="glibc.malloc.arena_max=2")
    assert variable == "glibc.malloc.arena_max=2:glibc.malloc.hugetlb=1"


@pytest.mark.parametrize(
    "given",
    [
        {"words": SCRIPT, "enabled": "[always] madvise never"},
        {"words": SCRIPT, "enabled": ""},  # not Linux
        {"words": SCRIPT, "tunables": "glibc.malloc.hugetlb=0"},  # the user decides
        {"words": ["-m", "pdb", "-m", "jaxdist", *SCRIPT[1:]]},
    ],
)
def test_the_command_does_not_restart_otherwise(restarts, given):
    assert restarts(**given) is None
