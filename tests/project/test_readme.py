"""What the README shows is what the package does."""

import pathlib
import re
import runpy

import pytest

import jaxdist as jd
from jaxdist.cli import main

ROOT = pathlib.Path(__file__).parents[2]
README = ROOT / "README.md"


def test_the_readme_is_short_and_names_what_there_is():
    lines = README.read_text().splitlines()
    assert len(lines) <= 150, "move it to a page of docs/"
    table = README.read_text().split("## Methods")[1].split("## ")[0]
    named = set(re.findall(r"`([a-z_]+)`", table))
    assert named
    assert all(hasattr(jd, name) for name in named)
    commands = set(re.findall(r"^jaxdist (\w+)", README.read_text(), re.M))
    assert commands >= {"train", "eval", "compare", "launch", "status", "inspect", "plan"}
    assert commands <= main.COMMANDS.keys()


def test_every_link_of_the_pages_leads_somewhere():
    pages = [README, ROOT / "CONTRIBUTING.md", *(ROOT / "docs").rglob("*.md")]
    links = [
        (page, link)
        for page in pages
        for link in re.findall(r"\]\(([^)#]+)[^)]*\)", page.read_text())
        if not link.startswith("http")
    ]
    assert len(links) > 20
    assert not [(p.name, link) for p, link in links if not (p.parent / link).exists()]


def test_the_picture_is_what_its_script_draws():
    shown = (ROOT / "docs" / "overview.svg").read_text()
    assert shown == runpy.run_path(str(ROOT / "docs" / "overview.py"))["picture"]() + "\n"


def test_every_config_stands_on_a_page():
    pages = ("docs/runs.md", "docs/own_data.md", "docs/measurements.md", "configs/README.md")
    text = "".join((ROOT / page).read_text() for page in pages)
    configs = [path for path in (ROOT / "configs").rglob("*.py") if path.name != "__init__.py"]
    assert configs
    missing = [path.stem for path in configs if path.name not in text]
    assert not missing, "add a link to docs/runs.md"


def test_the_example_of_the_library_runs():
    code = re.search(r"```python\n(.*?)```", README.read_text(), re.S)
    assert code, "README.md shows no code"
    names: dict = {}
    exec(compile(code.group(1), "README.md", "exec"), names)  # our own page, not data
    assert float(names["metrics"]["loss"]) < 0.01, names["metrics"]


@pytest.mark.medium
def test_the_example_script_reaches_its_accuracy(monkeypatch, capsys):
    script = README.parent / "examples" / "digits_gossip.py"
    monkeypatch.setattr("sys.argv", [str(script), "--steps", "300"])
    runpy.run_path(str(script), run_name="__main__")
    printed = capsys.readouterr().out
    assert float(re.search(r"test accuracy +([\d.]+)", printed).group(1)) >= 0.95
    assert float(re.search(r"worst worker +([\d.]+)", printed).group(1)) >= 0.93
    # 784-64-10 on 8x8 images: 64 * 64 + 64 + 64 * 10 + 10 numbers, to one neighbor a step.
    assert "bytes sent per worker  5,772,000" in printed
    assert "consensus distance" in printed
