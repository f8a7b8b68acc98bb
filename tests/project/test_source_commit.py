"""A checkout, and a copy of it with a stamp, know their commit."""

import shutil
import subprocess

import pytest

from jaxdist.utils import source_commit


@pytest.mark.skipif(not shutil.which("git"), reason="needs Git")
def test_the_commit_is_that_of_the_checkout_or_of_the_stamp(monkeypatch, tmp_path):
    def git(*words):
        identity = ["-c", "user.name=test", "-c", "user.email=test", "-c", "commit.gpgsign=false"]
        return subprocess.check_output(["git", *identity, *words], cwd=tmp_path, text=True)

    (tmp_path / "jaxdist").mkdir()
    (tmp_path / "jaxdist" / "a.py").touch()
    git("init", "--quiet")
    git("add", ".")
    git("commit", "--quiet", "--message", "Begin")
    git("tag", "--message", "A release", "v1")
    commit = git("rev-parse", "HEAD")[:12]
    monkeypatch.setattr(source_commit, "ROOT", tmp_path)
    assert source_commit.find_commit() == commit

    (tmp_path / "jaxdist" / "a.py").write_text("changed")
    assert source_commit.find_commit() == f"{commit}-dirty"

    # An environment may be inside the repository of a user's project.
    installed = tmp_path / "site-packages"
    (installed / "jaxdist").mkdir(parents=True)
    monkeypatch.setattr(source_commit, "ROOT", installed)
    assert source_commit.find_commit() == ""
    (installed / "jaxdist" / "commit.txt").write_text("0123456789ab")
    assert source_commit.find_commit() == "0123456789ab"
