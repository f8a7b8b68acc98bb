"""A `~` that a shell has left in a path is the home folder; without a home folder nothing is written."""

import errno
import os
import pwd
import shutil
import tempfile
from pathlib import Path

import optax
import pytest
import runs

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.run.record import signatures
from jaxdist.storage import home, paths, run_files, scratch


@pytest.fixture
def homeless(tmp_path, monkeypatch):
    """A user as containers have them: without HOME, and unknown to the system."""

    def unknown(user):
        raise KeyError(user)

    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("HOME", raising=False)
    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    monkeypatch.setattr(pwd, "getpwuid", unknown)


def test_a_tilde_is_the_home_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    assert paths.folder("~/runs") == paths.folder(Path("~/runs")) == tmp_path / "runs"
    assert paths.folder("runs/~") == Path("runs/~")
    assert paths.folder("~nobody-of-this-name") == Path("~nobody-of-this-name")


def test_a_run_in_a_folder_that_is_named_by_a_tilde_is_found(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("~/runs/a").mkdir(parents=True)
    assert paths.folder("~/runs/a") == Path("~/runs/a")


def test_files_of_commands_may_be_in_the_home_folder(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    assert main.main(["new", "~/mine"]) == 0
    assert [file.name for file in tmp_path.iterdir()] == ["mine.py"]
    assert main.main(["train", "~/mine.py", "--widht", "3"]) == 2
    assert "--widht" in capsys.readouterr().err  # the config was found


def test_a_job_script_looks_into_the_folder_of_its_run(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("HOME", str(tmp_path))
    command = ["launch", "--on", "slurm", "--dry-run", "--", "train", "a.py", "--workdir=~/run"]
    assert main.main(command) == 0
    assert f"rm -f {tmp_path}/run/status/refused.*" in capsys.readouterr().out


def test_a_user_without_a_home_folder_is_informed_and_gets_none(homeless, tmp_path):
    with pytest.raises(
        jd.Refused, match="~/runs: this user has no home folder: set HOME, or write"
    ):
        paths.folder("~/runs")
    assert home.state_folder() is None
    assert signatures.sign({"config": "a.py"}) == ""
    assert not signatures.is_signed_by_user({"signature": ""})
    assert run_files.status_folder(paths.folder("memory://a/run")).is_absolute()
    assert os.listdir(tmp_path) == []


def test_a_host_without_a_temporary_folder_is_named(monkeypatch):
    def missing():
        raise FileNotFoundError(errno.ENOENT, "No usable temporary directory found in ['/tmp']")

    monkeypatch.setattr(tempfile, "gettempdir", missing)
    with (
        pytest.raises(jd.Refused, match="usable temporary directory .*: set TMPDIR"),
        scratch.create_folder(),
    ):
        pass


def test_the_state_is_in_no_relative_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    for given in ("state", "~/.local/state", ""):
        monkeypatch.setenv("XDG_STATE_HOME", given)
        assert home.state_folder() == tmp_path / ".local" / "state" / "jaxdist"


def test_a_current_folder_that_was_removed_is_named(tmp_path, monkeypatch, capsys):
    config, gone = runs.small(tmp_path), tmp_path / "gone"
    made = jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(0.1)), task=jd.tasks.digits(2), steps=2, workers=2
    )
    gone.mkdir()
    monkeypatch.chdir(gone)
    gone.rmdir()
    for words in (["train", config], ["doctor"], ["compare", "a", "b"], ["topology", "ring"]):
        assert main.main(words) == 2
        assert "the current folder was removed: change to another one" in capsys.readouterr().err
    with pytest.raises(jd.Refused, match="the current folder was removed"):
        jd.train(made, tmp_path / "run")


def test_a_name_that_is_no_utf8_is_rejected_and_can_be_printed(tmp_path, monkeypatch, capsys):
    folder = os.path.join(tmp_path, os.fsdecode(b"\xff"))
    config = runs.small(tmp_path)
    assert main.main(["train", config, "--workdir", folder]) == 2
    assert "\\udcff' is not a valid path: choose a folder whose path is" in capsys.readouterr().err
    os.mkdir(folder)
    monkeypatch.chdir(folder)
    assert main.main(["train", config, "--steps", "2"]) == 2
    monkeypatch.chdir(tmp_path)
    shutil.rmtree(folder)


@pytest.mark.slow
@pytest.mark.processes
def test_a_locale_without_utf8_is_enough_for_a_run_and_named_where_it_is_not(tmp_path):
    """As LC_ALL=C is, where the UTF-8 mode of Python is off."""
    plain = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    config = runs.small(tmp_path)
    words = ("--seeds", "2", "--steps", "2", "--workdir")
    code, out, err = runs.ended(runs.start("sweep", config, *words, str(tmp_path / "a"), **plain))
    assert (code, "\\xb1" in out) == (0, True), err
    code, _, err = runs.ended(runs.start("sweep", config, *words, str(tmp_path / "é"), **plain))
    assert code == 2
    assert "Python reads names of files as ascii here; set PYTHONUTF8=1" in err
