"""`jaxdist new`: a template for each field, which trains as it is and is never written over a file."""

import ast
import re
import textwrap

import numpy as np
import pytest
import runs
from cases import sample
from stand_ins import prepared_sets, small_gpt

from jaxdist.cli import main, new

SHORT = ("medicine",)
# Templates for files of the user.
FILES = {
    "finetune": ["--file", "novel.txt", "--model", "model"],
    "images": ["--folder", "pictures", "--pretrained", "vit", "--side", "16"],
    "table": ["--file", "loans.csv"],
}
FIELDS = [pytest.param(f, marks=[pytest.mark.slow] * (f not in SHORT)) for f in new.FIELDS]


def written(field, folder, capsys):
    """What is told of how to begin, and to give, when a template is written."""
    assert main.main(["new", "mine", "--from", field]) == 0
    assert "jaxdist train mine.py" in capsys.readouterr().out
    text = (folder / "mine.py").read_text("utf-8")
    assert f"{field}.py" not in text
    assert "jaxdist train mine.py" in (ast.get_docstring(ast.parse(text)) or "")
    if field in FILES:
        assert main.main(["check", "mine.py"]) == 2
        assert FILES[field][0] in capsys.readouterr().err
    write_files(field, folder)


def write_files(field, folder):
    if field == "table":
        prepared_sets.write_loans(folder / "loans.csv")
    if field == "finetune":
        small_gpt.write(folder)
    if field == "images":
        prepared_sets.write_pictures(folder / "pictures")
        prepared_sets.write_vit(folder / "vit")


@pytest.mark.medium
@pytest.mark.parametrize("field", FIELDS)
def test_a_template_trains_as_it_is(field, tmp_path, monkeypatch, capsys, standard_promotion):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    written(field, tmp_path, capsys)
    assert main.main(["train", "mine.py", "--steps", "2", *FILES.get(field, [])]) == 0
    line = runs.lines(tmp_path / "runs" / "mine")[-1]
    assert line["step"] == 2
    assert np.isfinite(line["loss"])
    assert any(name.startswith("test/") for name in line)


def test_a_file_is_never_overwritten(tmp_path, capsys):
    (tmp_path / "mine.py").write_text("precious")
    assert main.main(["new", str(tmp_path / "mine")]) == 2
    assert "mine.py exists and was not changed" in capsys.readouterr().err
    assert (tmp_path / "mine.py").read_text() == "precious"


def test_an_unknown_application_area_is_rejected_and_writes_nothing(tmp_path, capsys):
    assert main.main(["new", str(tmp_path / "mine"), "--from", "art"]) == 2
    assert ", ".join(new.FIELDS) in capsys.readouterr().err
    assert not [*tmp_path.iterdir()]


# What somebody puts in the place of `load`: other scales, and more classes, users and items.
OWN_DATA = {
    "vision": """
        label = draw.integers(0, 12, 1200).astype(np.int32)
        image = draw.integers(0, 60, (1200, 4, 4, 3), np.uint8)
        image.reshape(1200, -1)[np.arange(1200), label] = 255
        return split({"image": image, "label": label})
    """,
    "signals": """
        label = draw.integers(0, 6, 1200).astype(np.int32)
        waves = np.sin(2 * np.pi * (label[:, None] + 1) * np.arange(64) / 64)
        return split({"signal": np.int16(20_000 * waves), "label": label})
    """,
    "recommendation": """
        number = np.arange(3000, dtype=np.int32)
        return split({"user": number, "item": number, "rating": np.float32(number % 5)})
    """,
}
LOAD = """

def split(examples):
    return tuple({k: x[part] for k, x in examples.items()} for part in (np.s_[:1000], np.s_[1000:]))


def load():
    draw = np.random.default_rng(0)
"""


def with_own_data(field, folder):
    assert main.main(["new", "mine", "--from", field]) == 0
    with (folder / "mine.py").open("a") as file:
        file.write(LOAD + textwrap.indent(textwrap.dedent(OWN_DATA[field]).strip(), "    ") + "\n")


@pytest.mark.parametrize("field", sample(["vision", "signals"], []))
def test_a_template_learns_other_classes(field, tmp_path, monkeypatch, standard_promotion):
    monkeypatch.chdir(tmp_path)
    with_own_data(field, tmp_path)
    assert main.main(["train", "mine.py", "--steps", "150"]) == 0
    assert runs.lines(tmp_path / "runs" / "mine")[-1]["test/accuracy"] > 0.9


@pytest.mark.medium
def test_a_template_has_parameters_for_all_users(tmp_path, monkeypatch, capsys, standard_promotion):
    monkeypatch.chdir(tmp_path)
    with_own_data("recommendation", tmp_path)
    assert main.main(["check", "mine.py"]) == 0
    # Vectors of width 4 and a bias for each of 3,000 users and items.
    assert re.search(r"parameters +30,000\n", capsys.readouterr().out)
