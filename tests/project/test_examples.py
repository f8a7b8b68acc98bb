"""Every example runs, and prints what its docstring shows."""

import contextlib
import io
import json
import re
import runpy
import sys

import jax
import pytest
import runs

EXAMPLES = runs.ROOT / "examples"
# These two have tests of their own: test_readme.py and test_tpu_vm.py.
TESTED_ELSEWHERE = {"digits_gossip", "tpu_vm"}
SCRIPTS = {path.stem: path for path in EXAMPLES.glob("*.py") if path.stem not in TESTED_ELSEWHERE}
NOTEBOOKS = sorted(EXAMPLES.glob("*.ipynb"))
QUICK = {"quickstart"}
NUMBER = r"\d+(?:\.\d+)?(?:e-?\d+)?"


def marks(name: str) -> list[pytest.MarkDecorator]:
    """The lane of an example, by how long it takes to compile."""
    return [pytest.mark.slow] * (name not in QUICK)


def assert_same(printed: str, shown: str) -> None:
    """The words are equal; an accuracy or a loss may differ a little, as it depends on the CPU."""
    assert re.sub(NUMBER, "#", printed).split() == re.sub(NUMBER, "#", shown).split()
    numbers = [[float(x) for x in re.findall(NUMBER, text)] for text in (printed, shown)]
    assert numbers[0] == pytest.approx(numbers[1], abs=0.02)


@pytest.mark.essential
@pytest.mark.medium
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=marks(name)) for name in sorted(SCRIPTS)]
)
def test_an_example_prints_what_its_docstring_shows(name, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", [str(SCRIPTS[name])])
    monkeypatch.setenv("JAX_NUM_CPU_DEVICES", "8")  # an example sets it: undone after the test
    if name != "your_own_algorithm":  # it needs eight devices; the others run as on a laptop
        first = jax.devices()[:1]
        monkeypatch.setattr(jax, "devices", lambda *_: first)
    names = runpy.run_path(str(SCRIPTS[name]), run_name="__main__")
    shown = re.search(r"\nIt prints:\n\n(.*)", names["__doc__"], re.DOTALL)
    assert shown, "write the output at the end of the docstring"
    assert_same(capsys.readouterr().out, shown.group(1))


@pytest.mark.essential
@pytest.mark.slow
@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
def test_a_notebook_prints_what_it_shows(path):
    names: dict = {}
    cells = [c for c in json.loads(path.read_text())["cells"] if c["cell_type"] == "code"]
    assert "image/png" in cells[-1]["outputs"][0]["data"]
    for cell in cells:
        with contextlib.redirect_stdout(io.StringIO()) as printed:
            exec("".join(cell["source"]), names)  # our own page, not data
        shown = [line for output in cell["outputs"] for line in output.get("text", [])]
        assert_same(printed.getvalue(), "".join(shown))


def test_the_index_has_every_example():
    index = (EXAMPLES / "README.md").read_text()
    files = {path.name for path in EXAMPLES.iterdir() if path.suffix in (".py", ".ipynb")}
    assert set(re.findall(r"\]\(([\w.]+\.(?:py|ipynb))\)", index)) == files
    assert len(SCRIPTS) + len(TESTED_ELSEWHERE) <= 12
