"""docs/project/engine.md: its program prints what it says, and the files that it names exist."""

import re

import pytest
from support.source_tree import ROOT

PAGE = (ROOT / "docs/project/engine.md").read_text("utf-8")


@pytest.mark.medium
def test_the_minimal_engine_prints_what_the_page_says(capsys):
    (program,) = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    exec(program, {})
    assert capsys.readouterr().out.strip() == program.rpartition("# ")[2].strip()


def test_the_files_of_a_step_exist():
    files = re.findall(r"`((?:execution|worker|algorithms|reduction|mixing)/[\w/.]*)`", PAGE)
    assert len(files) > 10
    assert all((ROOT / "jaxdist" / file).exists() for file in files)
