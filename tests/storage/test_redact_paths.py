"""A run names no folder of its author, and still finds its config and its data."""

import json
import shutil

import pytest
import runs

from jaxdist.cli import main
from jaxdist.run.record import run_folder
from jaxdist.storage import redact_paths

READS = runs.SMALL.replace("slow: float = 0.0,", "slow: float = 0.0, file: str = '',").replace(
    "    draw = ", "    with open(file) as text:\n        rate = float(text.read())\n    draw = "
)


@pytest.mark.slow
@pytest.mark.essential
def test_a_published_run_has_no_path_of_its_author(tmp_path, monkeypatch, capsys):
    work, config = tmp_path / "author" / "work", tmp_path / "author_too" / "study.py"
    work.mkdir(parents=True)
    config.parent.mkdir()
    config.write_text(READS)
    (work / "rate.txt").write_text("0.05")
    monkeypatch.chdir(work)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    train = ["train", str(config), f"--file={work}/rate.txt", "--workdir"]
    assert main.main([*train, "a", "--steps", "2"]) == 0
    second = [*train, str(work / "b"), "--steps", "3", "--init-from", str(work / "a")]
    assert main.main(second) == 0
    files = [file for file in work.rglob("*") if file.is_file()]
    assert work / "b" / run_folder.RECORD in files
    assert [file for file in files if b"/author" in file.read_bytes()] == []

    monkeypatch.chdir("/")
    assert main.main(["eval", str(shutil.copytree(work / "b", tmp_path / "copy"))]) == 0
    # A new container has no state of the user.
    shutil.rmtree(tmp_path / "state")
    assert main.main(["eval", str(work / "b"), "--config", str(config)]) == 0
    monkeypatch.chdir(work)
    capsys.readouterr()
    assert main.main(second) == 0
    out = capsys.readouterr().out
    assert "already complete" in out
    assert "changed" not in out


def test_only_whole_folders_of_the_user_are_hidden(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", "/people/me")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    keywords = {
        "files": ["/people/me/a.csv", "/people/mean/b.csv", "/data/people/me/c"],
        "to": "/people/me",
    }
    record = {"config": "/disk/p (1)/study.py", "keywords": keywords, "source": "'/people/me'"}
    hidden = redact_paths.redact(record)
    assert redact_paths.MARK.sub("~", json.dumps(hidden)) == json.dumps(
        {
            "config": "~/study.py",
            "keywords": {"files": ["~/a.csv", *keywords["files"][1:]], "to": "~"},
            "source": record["source"],
        }
    )
    assert redact_paths.unredact(hidden, near=None) == record
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "of another"))
    assert redact_paths.unredact(hidden, near=None)["config"] == hidden["config"]
