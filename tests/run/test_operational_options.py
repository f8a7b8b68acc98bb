"""Every config has the operational options, in commands, scripts and sweeps."""

import json
import runpy
from pathlib import Path

import pytest
import runs

import jaxdist as jd
from jaxdist.cli.main import main
from jaxdist.run.config import config_file
from jaxdist.storage import manifest

FLAGS = (
    "--save-every 4 --evaluate-every=8 --report-every 2 --steps 16 --keep-newest 3 --keep-every 12 "
    "--best test/accuracy --accumulate 2 --spread-examples --fsdp 2 --steps-per-call 2 --no-resident "
    "--profile 3 4 --writers none"
)


def test_flags_reach_the_experiment_and_the_record_rebuilds_it(tmp_path):
    path = runs.small(tmp_path, writers=True)
    config = config_file.read(path, FLAGS.split())
    rebuilt = config_file.read(path, keywords=json.loads(json.dumps(config.keywords)))
    assert rebuilt.keywords == config.keywords
    for experiment in (config.experiment, rebuilt.experiment):
        intervals = experiment.save_every, experiment.evaluate_every, experiment.report_every
        assert intervals == (4, 8, 2)
        assert experiment.keep == jd.checkpoint.Keep(3, 12, "test/accuracy")
        assert experiment.execution == jd.Execution(
            accumulate=2, spread_examples=True, model_axes=(("fsdp", 2),)
        )
        assert (experiment.steps, experiment.steps_per_call) == (16, 2)
        assert (experiment.profile, experiment.writers) == ((3, 4), ())


@pytest.mark.parametrize(
    ("flags", "save_every"),
    [("--keep-every 14", 7), ("--keep-every 5", 5), ("--best test/accuracy", 7)],
)
def test_steps_to_keep_are_saved_and_only_given_flags_are_recorded(tmp_path, flags, save_every):
    path = runs.small(tmp_path)
    config = config_file.read(path, flags.split())
    assert config.experiment.save_every == save_every
    assert len(config.keywords) == len(config_file.read(path).keywords) + 1


@pytest.mark.parametrize(
    ("parameter", "name"),
    [
        ("save_every: int = 1", "save_every"),
        ("every: Annotated[int, tyro.conf.arg(name='save_every')] = 1", "every"),
    ],
)
def test_an_option_of_the_config_wins(tmp_path, parameter, name):
    file = tmp_path / "own.py"
    source = runs.SMALL.replace("*, ", f"*, {parameter}, ")
    file.write_text(f"import tyro\nfrom typing import Annotated\n{source}")
    config = config_file.read(str(file), ["--save-every", "3", "--accumulate", "2"])
    assert config.keywords[name] == 3
    assert config.experiment.save_every == 7
    assert config.experiment.execution.accumulate == 2


@pytest.mark.parametrize(
    "flags", ["--save-every 0", "--accumulate x", "--keep-newest 0", "--profile 3", "--writers x"]
)
def test_an_invalid_value_is_named_as_a_flag(tmp_path, flags):
    with pytest.raises(jd.Refused, match=flags.split()[0]):
        config_file.read(runs.small(tmp_path), flags.split())


def test_help_lists_each_flag_once(capsys):
    with pytest.raises(SystemExit, match="0"):
        config_file.read(str(runs.CONFIGS / "table.py"), ["--help"])
    text = capsys.readouterr().out
    assert text.count("--save-every INT") == text.count("--keep-every INT") == 1


@pytest.mark.medium
@pytest.mark.parametrize("entry", ["command", "jd.train", "jd.sweep"])
def test_scripts_and_sweeps_take_the_options(tmp_path, entry):
    path = runs.small(tmp_path)
    experiment = runpy.run_path(path)["experiment"]
    folder = Path(tmp_path, "sweep", "keep_newest=3")
    if entry == "command":
        flags = "--steps 8 --save-every 2 --set keep_newest=1,3 --workdir"
        assert main(["sweep", path, *flags.split(), str(folder.parent)]) == 0
    elif entry == "jd.train":
        jd.train(experiment(steps=8), folder, options={"save_every": 2, "keep_newest": 3})
    else:
        options = {"steps": 8, "save_every": 2}
        jd.sweep(experiment, folder.parent, values={"keep_newest": [3]}, options=options)
    assert sorted(manifest.list_saved_steps(folder / "checkpoints")) == [4, 6, 8]
