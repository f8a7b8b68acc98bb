"""Every command and every option of a config has help, and long lists come in groups."""

import inspect
import re
import runpy
from typing import Literal

import pytest
from support.source_tree import ROOT

from jaxdist.cli import main
from jaxdist.run.config import command_line


def test_every_option_of_every_config_is_described_once():
    for file in [*ROOT.glob("configs/*.py"), *ROOT.glob("jaxdist/cli/templates/[a-z]*.py")]:
        function = runpy.run_path(str(file))["experiment"]
        described = re.findall(r"(?m)^  (\w+): \S", inspect.getdoc(function))
        assert sorted(described) == sorted(inspect.signature(function).parameters), file.name


def test_every_command_is_in_one_group(capsys):
    with pytest.raises(SystemExit, match="0"):
        main.main(["--help"])
    listed = re.findall(r"(?m)^  • (\w+) +[A-Z]", capsys.readouterr().out)
    assert sorted(listed) == sorted(main.COMMANDS)


def test_groups_follow_a_config_that_a_user_has_edited(capsys):
    def experiment(*, file: str, algorithm: Literal["a", "b"] = "a", added: bool = False):
        """An experiment.

        Data options:
          file: the rows,
            in two lines
          removed: no longer an option

        Algorithm options:
          algorithm: how to train
        """

    with pytest.raises(SystemExit, match="0"):
        command_line.read(experiment, ["--help"], program="train")
    assert " ".join(capsys.readouterr().out.split()) == (
        "usage: train [OPTIONS] An experiment. Data options: --file STR the rows, in two lines (required) "
        "Algorithm options: --algorithm {a,b} how to train (default: a) "
        "Other options: --added, --no-added (default: False)"
    )
