"""The options of any config can stand in a TOML file, with the same checks as flags."""

from pathlib import Path

import pytest
import runs

import jaxdist as jd
from jaxdist import limits
from jaxdist.run.config import config_file

GROUP = """
import dataclasses

@dataclasses.dataclass(frozen=True)
class Sgd:
    momentum: float = 0.0
    nesterov: bool = True
"""
PARAMETERS = (
    "*, sgd: Sgd = Sgd(), files: tuple[str, ...] = (), shuffled: bool = False, "
    "day_first: bool | None = None, algorithm: str = 'a', "
)
OPTIONS = """
steps = 1e2
files = ["a b", "é"]
shuffled = true
day-first = false
algorithm = "--b"
save_every = 5
spread_examples = true

[sgd]
momentum = 0.5
nesterov = false
"""


@pytest.fixture(autouse=True)
def _config(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(GROUP + runs.SMALL.replace("*, ", PARAMETERS))


def read(text, *flags, encoding="utf-8"):
    Path("a.toml").write_text(text, encoding, newline="\r\n")
    return config_file.read("mine.py", [*flags, "--options", "a.toml"])


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_equals_its_flags_and_is_not_needed_afterwards(encoding):
    flags = (
        "--steps 100 --shuffled --day-first False --algorithm=--b --save-every 5 --spread-examples "
        "--sgd.momentum 0.5 --sgd.no-nesterov --files"
    )
    config = read(OPTIONS, encoding=encoding)
    assert config.keywords == config_file.read("mine.py", [*flags.split(), "a b", "é"]).keywords
    Path("a.toml").unlink()
    assert config.keywords == config_file.read("mine.py", config.arguments).keywords


def test_a_flag_replaces_an_entry_in_any_spelling():
    flags = "--files c --no-shuffled --algorithm c --sgd.nesterov --no-spread-examples"
    keywords = read(OPTIONS, *flags.split()).keywords
    assert (keywords["files"], keywords["algorithm"]) == (["c"], "c")
    assert keywords["shuffled"] is keywords["spread_examples"] is False
    assert keywords["sgd"] == {"momentum": 0.5, "nesterov": True}
    assert read('files = "a"').keywords["files"] == ["a"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("shuffled = true\nstepps = 3", "the entry stepps of a.toml: Unrecognized"),
        ("steps = 1.5", "the entry steps of a.toml"),
        ("steps = [1, 2]", "the entry steps of a.toml"),
        ("[sgd]\nmomentum = 'high'", "the entry sgd.momentum of a.toml"),
        ("steps = 0", "--steps 0"),
        ('shuffled = "no"', "shuffled = 'no': expected true or false"),
        ("a = " + "[" * 200 + "]" * 200, "100 levels of nesting"),
        ("a = " + "[" * 5000 + "]" * 5000, "100 levels of nesting"),
        ("help = true", "the name of an option"),
        ("steps: 3", "is not TOML .*line 1"),
        ("seed = 1\nsteps\u00a0= 3", r"line 2, column 6 has a no-break space \(U\+00A0\)"),
        ("label = \u201cill\u201d", "left double quotation mark"),
        ("save_every = 1\nsave-every = 2", "twice"),
    ],
    ids=lambda text: text[:30],
)
def test_a_mistake_in_the_file_is_named(text, message):
    with pytest.raises(jd.Refused, match=message):
        read(text)


def test_a_config_keeps_its_own_option_of_that_name():
    Path("mine.py").write_text(runs.SMALL.replace("*, ", "*, options: str = '', "))
    assert read("steps = 3").keywords["options"] == "a.toml"


@pytest.mark.parametrize(
    "files", [["--"], ["a", "--steps", "3"], ["-h", "-", "-1", "-x=", ""]], ids=str
)
def test_a_text_that_looks_like_a_flag_is_a_value(files):
    config = read(f"files = {files}\nalgorithm = '--'")
    assert (config.keywords["files"], config.keywords["algorithm"]) == (files, "--")
    assert config.keywords == config_file.read("mine.py", config.arguments).keywords


def test_an_option_is_not_judged_by_its_name():
    options = "*, min_learning_rate: float = 0.0, final_momentum: float = 0.9, "
    options += "context: int = 1, lambda_: float = 0.0, "
    Path("mine.py").write_text(runs.SMALL.replace("*, ", options))
    keywords = read("final_momentum = 1\ncontext = 1e9\nlambda_ = nan").keywords
    assert [keywords[x] for x in ("final_momentum", "context", "lambda_")] == [1, 10**9, "nan"]


def test_a_file_of_options_and_a_schema_have_a_limited_size(monkeypatch):
    monkeypatch.setattr(limits, "SMALL_FILE_BYTES", limits.Limit(10_000, "bytes"))
    with pytest.raises(jd.Refused, match="a.toml has .* bytes, and the limit is"):
        read("#" * 10_001)
    with pytest.raises(jd.Refused, match="a.toml has .* bytes, and the limit is"):
        jd.tasks.table({"x": [1, 2], "y": [0, 1]}, label="y", schema="a.toml")
