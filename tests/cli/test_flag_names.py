"""Help shows one default for an option, and errors name options as the command line spells them."""

import re

import pytest
import runs
from support.source_tree import ROOT

from jaxdist.cli.main import COMMANDS, main
from jaxdist.errors import Refused
from jaxdist.run import experiment
from jaxdist.run.config import flag_names

NAMES = {"day_first", "decimal", "missing", "personal", "seed", "workers", "learning_rate"}


@pytest.mark.parametrize("name", COMMANDS)
def test_help_shows_one_default_for_an_option(name, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "1000")
    with pytest.raises(SystemExit):
        main([name, "--help"])
    shown = re.sub(r"\x1b\[[\d;]*m", "", capsys.readouterr().out)
    assert "(default: None)" not in shown
    assert "(default: )" not in shown
    assert all(option.count("(default") <= 1 for option in re.split(r"(?m)^\W --", shown))


@pytest.mark.parametrize(
    ("message", "shown"),
    [
        ("write day_first=True or day_first=False", "write --day-first True or --day-first False"),
        ("write decimal='.' or decimal=','", "write --decimal . or --decimal ,"),
        (
            "write missing=['n a', '?'], or missing=[...]",
            "write --missing 'n a' '?', or --missing ...",
        ),
        ("personal=True needs it; personal=False", "--personal needs it; --no-personal"),
        ("workers=-1: write learning_rate=0.1.", "--workers -1: write --learning-rate 0.1."),
    ],
)
def test_an_argument_becomes_its_flag(message, shown):
    assert flag_names.as_flags(message, NAMES, switches={"personal"}) == shown


@pytest.mark.parametrize(
    "message",
    [
        "write split.iid(labels, 8, seed=0) or f(x, workers=2, y)",
        "write period=8 or workers=jd.count()",
        "runs/seed=1 and seed=1,workers=2/metrics.jsonl",
        "write --set seed=1",
    ],
)
def test_calls_paths_and_arguments_without_a_flag_stay(message):
    assert flag_names.as_flags(message, NAMES) == message


@pytest.mark.medium
def test_the_error_of_a_config_names_its_flag(tmp_path, capsys):
    file = tmp_path / "loans.csv"
    file.write_text("day,bad\n" + "".join(f"{i % 9 + 1}/02/2024,{i % 2}\n" for i in range(40)))
    config = ROOT / "configs" / "table.py"
    assert main(["check", str(config), "--file", str(file), "--label", "bad"]) == 2
    assert "write --day-first True or --day-first False" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["train", "check", "inspect"])
def test_an_error_after_the_config_is_built_names_its_flag(command, tmp_path, monkeypatch, capsys):
    def refuse(*_, **__):
        raise Refused("workers=4 is too few; write workers=6 or other=1")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(experiment, "build_trainer", refuse)
    assert main([command, runs.small(tmp_path)]) == 2
    assert "--workers 4 is too few; write --workers 6 or other=1" in capsys.readouterr().err


def test_the_error_of_a_command_names_its_flag(capsys):
    assert main(["advise", "--model-bytes", "1e6", "--step-seconds", "1", "--slower", "0.5"]) == 2
    assert "--slower 0.5: expected" in capsys.readouterr().err


def test_the_advice_for_a_straggler_says_what_is_simulated(capsys):
    assert main(["advise", "--model-bytes", "1e6", "--step-seconds", "1", "--slower", "3"]) == 0
    assert "run in lockstep on a simulated clock" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("name", "flag"), [("eval", "file"), ("predict", "file"), ("export", "to")]
)
def test_a_second_file_is_not_dropped_in_silence(name, flag, capsys):
    assert main([name, "run", f"--{flag}", "a.txt", f"--{flag}=b.txt"]) == 2
    assert f"jaxdist {name} takes one --{flag}: run it once for each" in capsys.readouterr().err
