"""The table of results: its examples, and that every config has a field."""

import doctest

from runs import CONFIGS

from benchmarks import results


def test_the_doctests_pass():
    assert doctest.testmod(results).failed == 0


def test_every_config_without_a_download_belongs_to_an_application_area():
    names = {file.stem.partition("_")[0] for file in CONFIGS.glob("*.py")}
    assert names - {"mnist", "image", "table"} == {*results.FIELDS}
