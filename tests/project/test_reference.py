"""The generated reference in docs/reference is current, complete, and valid Markdown."""

import re

import docstrings
import generate
import pytest
from catalogue import CATALOGUE
from reference import api, environment, exit_codes, run_folder
from support.source_tree import ROOT, python_files

import jaxdist as jd
from jaxdist.cli.main import COMMANDS, main
from jaxdist.processes.lifecycle import protocol
from jaxdist.run.record import run_folder as run_folder_source
from jaxdist.storage import metric_records

# Strings in the source that are spelled like environment variables.
NOT_VARIABLES = re.compile(
    r"F8_\w+|\w+_EXCEEDED|\w+_EXHAUSTED|LC_MESSAGES|ONE_TO_ONE|CAUSAL_LM|MY_API_KEY|MAX_RETRIES"
    r"|COLLECTIVE_PIPELINING_MODE_ON|LOAD_(GLOBAL|NAME|ATTR|METHOD)|IMPORT_NAME"
)


@pytest.fixture(scope="module")
def pages():
    """The generated pages as committed, by their paths in docs/reference."""
    paths = generate.find_generated(generate.FOLDER)
    return {x.relative_to(generate.FOLDER).as_posix(): x.read_text("utf-8") for x in paths}


def test_the_reference_is_current(pages):
    expected = generate.pages()
    stale = sorted(x for x in pages.keys() | expected.keys() if pages.get(x) != expected.get(x))
    assert not stale, f"run {generate.COMMAND}"


def test_the_list_of_pages_is_current():
    assert generate.INDEX.read_text("utf-8") == generate.index(), f"run {generate.COMMAND}"


def test_the_generator_removes_only_its_own_pages(tmp_path, monkeypatch):
    (tmp_path / "stale.md").write_text(generate.NOTICE)
    (tmp_path / "limits.md").write_text("# Limits")
    monkeypatch.setattr(generate, "pages", lambda: {"new.md": generate.NOTICE})
    generate.write(tmp_path)
    assert {path.name for path in tmp_path.iterdir()} == {"limits.md", "new.md"}


def test_the_api_begins_with_training_and_links_its_types(pages):
    assert re.findall(r"^\| \[`(.*?)`", pages["api.md"], re.MULTILINE)[0] == "jd.train"
    train = pages["api/jaxdist.md"].split("\n## ")[1]
    assert "**Types:** [`jd.Experiment`](jaxdist.md#jdexperiment), [`Outcome`](" in train


def test_the_common_names_and_fields_come_first(pages):
    assert pages["api.md"].split("## All algorithms")[0].count("\n| [`jd.") == 30
    sections = dict(docstrings.sections(jd.tasks.Task.__doc__))
    common = docstrings.items(sections["Attributes"])
    advanced = docstrings.items(sections["Advanced attributes"])
    assert len(common) == 8
    assert sorted([*common, *advanced]) == sorted(jd.tasks.Task._fields)


def variables_in(source):
    """The environment variables that a source file names."""
    spelled = re.findall(r'"([A-Z][A-Z0-9]*(?:_[A-Z0-9]+)+)"', source)
    read = re.findall(r'(?:environ(?:\.\w+\(|\[)|getenv\(|VARIABLE = )"(\w+)"', source)
    names = {*spelled, *read, *re.findall(r"\bJAXDIST_[A-Z_]+", source)}
    return {name for name in names if not NOT_VARIABLES.fullmatch(name)}


def test_every_environment_variable_of_the_source_is_on_the_page(pages):
    used = {name for source in python_files("jaxdist").values() for name in variables_in(source)}
    assert {"JAXDIST_OFFLINE", "NPROC", "COLUMNS", "SLURM_PROCID"} <= used
    used -= {protocol.TEST_FAULTS, protocol.FAULT_PLAN, protocol.TEST_VERSIONS}
    missing = sorted(name for name in used if f"`{name}`" not in pages["environment.md"])
    assert not missing, f"describe these in {environment.__file__}"


def test_every_exit_code_has_a_meaning():
    codes = {x for name, x in vars(protocol).items() if name.isupper() and type(x) is int}
    assert codes | {0} == exit_codes.CODES.keys()


def test_the_files_and_metrics_that_the_source_lists_are_described():
    files = re.findall(r"^(\S+) {2,}", run_folder_source.__doc__, re.MULTILINE)
    assert "metrics.jsonl" in files
    assert {*files} <= run_folder.FILES.keys()
    recorded = {*metric_records.ALWAYS, *metric_records.MEASURED, metric_records.SENT}
    recorded |= {*re.findall(r"\bouter_\w+|\w+ing_seconds", run_folder_source.__doc__)}
    assert recorded <= run_folder.METRICS.keys()


def test_every_config_and_every_algorithm_is_listed(pages):
    for path in (ROOT / "configs").rglob("*.py"):
        assert f"(../../{path.relative_to(ROOT).as_posix()})" in pages["configs.md"]
    assert all(f"[`jd.{name}`]" in pages["algorithms.md"] for name in CATALOGUE)


def test_every_algorithm_cites_a_paper():
    assert not [name for name in CATALOGUE if not docstrings.references(getattr(jd, name).__doc__)]


def test_a_paper_is_listed_once(pages):
    _, papers = pages["algorithms.md"].split("## Papers")
    numbers = re.findall(r"\[arXiv:([\d.]+)\]", papers)
    assert "1706.03762" in numbers, "the transformer is cited in the docstring of its file"
    assert "1706.02677" not in numbers, "the entry of all_reduce cites it"
    assert sorted(numbers) == sorted({*numbers})


def test_two_names_never_share_an_anchor(pages):
    for name, text in pages.items():
        titles = re.findall(r"^## (.*)", text.lower(), re.MULTILINE)
        assert sorted(titles) == sorted({*titles}), name


@pytest.mark.parametrize("name", COMMANDS)
def test_the_page_of_commands_has_the_options_of_help(name, pages, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "1000")
    with pytest.raises(SystemExit):
        main([name, "--help"])
    shown = set(re.findall(r"^\W \W*?(--[a-z][a-z-]*)", capsys.readouterr().out, re.MULTILINE))
    section = pages["cli.md"].split(f"## jaxdist {name}\n")[1].split("\n## ")[0]
    assert shown or name == "key"  # which has no option
    rows = re.findall(r"^\| `(--.*?)`", section, re.MULTILINE)  # a flag and its aliases
    assert len(rows) == len(shown)
    assert shown <= set(re.findall(r"--[a-z-]+", " ".join(rows)))


def test_public_modules_and_their_names_are_found(pages):
    modules = dict(api.public_modules("jd", jd))
    assert {"jd.topology", "jd.data.split", "jd.clock"} <= modules.keys()
    assert "jd.algorithms" not in modules
    assert "ring" in api.members(jd.topology)
    assert "load" in api.members(jd.data.digits), "a function with a cache"
    assert "Callable" not in api.members(jd.topology)
    assert re.findall(r"^## jd\.(\w+)", pages["api/jaxdist.md"], re.M)[:2] == [
        "train",
        "Experiment",
    ]


def test_links_within_the_reference_lead_to_headings(pages):
    anchors = {
        (generate.FOLDER / name): {
            re.sub(r"[^\w -]", "", title).lower().replace(" ", "-")
            for title in re.findall(r"^#+ (.*)", text, re.MULTILINE)
        }
        for name, text in pages.items()
    }
    for name, text in pages.items():
        page = generate.FOLDER / name
        prose = re.sub(r"(?s)```.*?```|`[^`]*`", "", text)
        for file, anchor in re.findall(r"(?<!\\)\]\(([\w./]*)#?([\w-]*)\)", prose):
            target = (page.parent / file).resolve() if file else page
            assert target.exists(), (name, file)
            assert not anchor or anchor in anchors.get(target, {anchor}), (name, file, anchor)


@pytest.mark.parametrize(
    ("plain", "marked"),
    [
        ("`x_*` and *one*, 2 * 3\n- 1 with --seed", r"`x_*` and *one*, 2 \* 3 - 1 with `--seed`"),
        ("W(t)_ij x_j in <name>", r"W(t)\_ij x_j in \<name>"),
        ("So\n\n    x *y\n\n    z\n\nholds.", "So\n\n```text\nx *y\n\nz\n```\n\nholds."),
        (
            "A.\n\nExample:\n  See:\n  >>> 1\n  1",
            "A.\n\n**Example**\n\nSee:\n\n```pycon\n>>> 1\n1\n```",
        ),
        ("A.\n\nArgs:\n  x: a\n    b.\n  y: c.", "A.\n\n**Arguments**\n\n- `x`: a b.\n- `y`: c."),
        ("arXiv:1705.09056", "[arXiv:1705.09056](https://arxiv.org/abs/1705.09056)"),
    ],
)
def test_a_docstring_becomes_markdown(plain, marked):
    assert docstrings.markdown(plain) == marked
