"""`jd.options` gives a config flat keywords, with their help and their checks."""

import dataclasses

import numpy as np
import pytest

import jaxdist as jd
from jaxdist.run.config import command_line


@dataclasses.dataclass(frozen=True)
class PatientSite(jd.options.Site):
    deadline_seconds: float = 5000.0


@jd.options.flatten(rename={"folder": "bucket"})
def experiment(*, folder: str = "images", site: PatientSite, text: jd.options.Text):
    """An experiment.

    Args:
      folder: your images
    """
    return folder, site.make_joint(folder_flag="--bucket"), text.file


def parse(words):
    return command_line.read(experiment, words.split(), program="train").arguments


def test_flags_reach_the_fields_of_their_groups():
    keywords = parse("--site 1 --sites 3 --bucket b --folder f --quorum 2 --file x --file y")
    joint = jd.Joint("b", site=1, sites=3, quorum=2, deadline_seconds=5000.0)
    assert experiment(**keywords) == ("f", joint, ("x", "y"))
    assert experiment() == ("images", None, ())


def test_help_describes_own_and_inherited_options(capsys):
    with pytest.raises(SystemExit, match="0"):
        parse("--help")
    printed = " ".join(capsys.readouterr().out.split())
    assert "--folder STR your images" in printed
    assert "--bucket STR the folder or bucket" in printed
    assert "at an outer step (default: 5000.0)" in printed


def test_an_unknown_keyword_is_a_type_error():
    with pytest.raises(TypeError, match="qorum"):
        experiment(qorum=2)


@pytest.mark.parametrize(
    "options",
    [{"quorum": 1}, {"site": 1}, {"sites": 2}, {"deadline_seconds": 1.0}, {"bucket": "b"}],
)
def test_a_part_of_the_options_of_a_site_is_rejected(options):
    with pytest.raises(jd.Refused, match="write --site 0 --sites 2 --bucket"):
        experiment(**options)


def test_an_empty_list_from_a_record_is_the_default():
    jd.options.LoRA(lora_layers=[]).check(is_pretrained=True)
    with pytest.raises(jd.Refused, match="--lora-layers is for LoRA"):
        jd.options.LoRA(lora_layers=["q_proj"]).check(is_pretrained=True)


def test_epochs_follow_from_a_table_and_steps_replace_a_default_of_epochs():
    @dataclasses.dataclass(frozen=True)
    class TwoEpochs(jd.options.Schedule):
        epochs: float | None = 2

    rows = {"x": np.random.default_rng(0).normal(size=100), "y": ["a", "b"] * 50}
    task = jd.tasks.table(rows, label="y", workers=2, batch_size=4)  # 80 rows train.
    assert TwoEpochs().count_steps(task) == 20
    assert TwoEpochs().count_steps(task, period=8) == 24
    assert TwoEpochs(steps=4).count_steps(task) == 4
    with pytest.raises(jd.Refused, match="epoch_steps="):
        TwoEpochs().count_steps(task._replace(stream=None))


def test_a_default_folder_does_not_make_a_site():
    @dataclasses.dataclass(frozen=True)
    class WithFolder(jd.options.Site):
        folder: str | None = "shared"

    assert WithFolder().make_joint() is None
    assert WithFolder(sites=2).make_joint() == jd.Joint("shared", site=0, sites=2)


class Undecorated(jd.options.Privacy):
    epsilon: float = 3.0


@dataclasses.dataclass(frozen=True)
class Untyped(jd.options.Privacy):
    epsilon = 3.0


@pytest.mark.parametrize("group", [Undecorated, Untyped])
def test_a_default_that_the_dataclass_would_ignore_is_rejected(group):
    def function(*, privacy: group): ...

    with pytest.raises(jd.Refused, match="would be ignored"):
        jd.options.flatten(function)


def test_names_must_be_unique_and_renamed_fields_must_exist():
    def function(*, delta: float = 1.0, privacy: jd.options.Privacy): ...

    with pytest.raises(jd.Refused, match="two options are called delta"):
        jd.options.flatten(function)
    with pytest.raises(jd.Refused, match="'dleta', which is a field of no group"):
        jd.options.flatten(function, rename={"dleta": "privacy_delta"})


def test_a_field_that_a_derived_site_adds_needs_no_sites():
    @dataclasses.dataclass(frozen=True)
    class NamedSite(jd.options.Site):
        name: str = ""

    assert NamedSite(name="north").make_joint() is None


def test_an_optional_group_is_rejected():
    def function(*, site: jd.options.Site | None): ...

    with pytest.raises(jd.Refused, match="expected only its class"):
        jd.options.flatten(function)
