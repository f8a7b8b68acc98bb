"""What the README shows is what the package does, and the links of all pages lead somewhere."""

import pathlib
import re
import runpy

import pytest
from catalogue import CATALOGUE
from support.pages import FENCED, sections
from support.source_tree import ROOT, tracked_files

from jaxdist.cli import main

README = ROOT / "README.md"
TEXT = README.read_text("utf-8")
(EXAMPLE,) = re.findall(r"```python\n(.*?)```", TEXT, re.S)
ALGORITHMS = re.findall(r"^algorithm = .*\)", TEXT.partition("\n## ")[0], re.M)
PAGES = {path: text for path, text in tracked_files().items() if path.endswith(".md")}


def test_the_readme_names_only_what_exists():
    assert f"**{len(CATALOGUE)} algorithms**" in TEXT
    commands = set(
        re.findall(r"^jaxdist (\w+)", "".join(re.findall(r"```bash(.*?)```", TEXT, re.S)), re.M)
    )
    assert commands >= {"train", "eval", "compare", "launch", "status"}
    assert commands <= main.COMMANDS.keys()


def test_the_first_screen_has_the_status_and_both_commands():
    screen = "\n".join(TEXT.splitlines()[:48])
    assert ALGORITHMS[-1] in TEXT.splitlines()[:10]
    assert ALGORITHMS[0] in EXAMPLE
    assert "never run" in screen
    assert "jaxdist train" in screen
    assert "<!-- end of test command -->" in screen
    assert TEXT.index(EXAMPLE) < TEXT.index("![")


def test_the_index_links_to_every_page():
    pages = [x.removeprefix("docs/") for x in PAGES if re.fullmatch(r"docs/\w+/\w+\.md", x)]
    assert "start/tutorial.md" in pages
    assert not [path for path in pages if f"]({path})" not in PAGES["docs/README.md"]]


def anchors(page: str) -> set[str]:
    """The anchors that GitHub and the site give to the headings of a page."""
    titles = [re.sub(r"\[(.*?)\]\(.*?\)", r"\1", title) for title in sections(page)]
    return {re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles}


def broken_links(path: pathlib.Path, page: str) -> list[str]:
    """The links of a page to files or headings that do not exist."""
    prose = re.sub(r"`[^`\n]*`", "", FENCED.sub("", page))
    broken = []
    for link in re.findall(r"\]\((?!https?:)([^)\s]+)\)", prose):
        name, _, anchor = link.partition("#")
        target = path.parent / name if name else path
        has_headings = anchor and target.suffix == ".md"
        if not target.exists() or (
            has_headings and anchor not in anchors(target.read_text("utf-8"))
        ):
            broken.append(f"{path.name}: {link}")
    return broken


def test_every_link_of_the_pages_leads_somewhere():
    assert len(PAGES) > 20
    assert not [link for path, page in PAGES.items() for link in broken_links(ROOT / path, page)]


def test_a_broken_link_is_noticed():
    page = "[a](docs/algorithms/gossip.md#non-iid-data) [b](docs/algorithms/gossip.md#gone)"
    page += " [c](gone.md) [d](#features)"
    assert broken_links(README, page) == [
        "README.md: docs/algorithms/gossip.md#gone",
        "README.md: gone.md",
    ]


def broken_mentions(text: str) -> list[str]:
    """The pages and headings that a program or a notebook names, and that do not exist."""
    mentions = re.findall(r"(?<![\w./-])(?:\.\./)*(docs/[\w/.]+\.md)(?:#([\w-]+))?", text)
    return [
        f"{page}#{anchor}"
        for page, anchor in mentions
        if page not in PAGES or (anchor and anchor not in anchors(PAGES[page]))
    ]


def test_the_links_in_messages_and_docstrings_lead_somewhere():
    # Programs written for earlier releases name the pages of that time.
    files = {path: text for path, text in tracked_files().items() if not path.startswith("tests/")}
    assert "docs/reference/limits.md" in files["jaxdist/limits.py"]
    assert not [(path, link) for path, text in files.items() for link in broken_mentions(text)]


def test_a_broken_link_in_a_message_is_noticed():
    message = "see docs/README.md#start, docs/README.md#gone and (../docs/gone.md)."
    assert broken_mentions(message) == ["docs/README.md#gone", "docs/gone.md#"]


@pytest.mark.parametrize(
    "line",
    [ALGORITHMS[0], *(pytest.param(line, marks=pytest.mark.medium) for line in ALGORITHMS[1:])],
    ids=["all_reduce", "diloco", "federated", "gossip"],
)
def test_the_example_of_the_library_runs_with_each_algorithm(line, capsys):
    names: dict = {}
    code = EXAMPLE.replace(ALGORITHMS[0], line)
    if line != ALGORITHMS[0]:
        (with_workers,) = re.findall(r"^trainer = .*worker_axis.*\)", TEXT, re.M)
        code = code.replace("trainer = jd.execute(algorithm, loss_fn)", with_workers)
    exec(compile(code, "README.md", "exec"), names)  # our own page, not data
    assert float(names["metrics"]["loss"]) < 0.01, names["metrics"]
    assert capsys.readouterr().out == EXAMPLE.rpartition("# ")[2]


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
