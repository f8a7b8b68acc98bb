"""`jaxdist compare --to`: figures and tables that go into a paper as they are."""

import csv
import itertools
import re

import numpy as np
import pytest
import runs
from matplotlib.figure import Figure
from support.recorded_runs import run, save

import jaxdist
from jaxdist.cli import main
from jaxdist.run.reports import latex_table, ranking, seeds
from jaxdist.run.reports.comparison import spread
from jaxdist.run.reports.short_names import Names, short_names

METHODS, RATES = ("all_reduce", "exact_diffusion", "gossip", "local_sgd"), (0.05, 0.2)


@pytest.fixture(scope="module")
def paper(tmp_path_factory):
    """A sweep of eight settings with five seeds."""
    folder = tmp_path_factory.mktemp("author") / "paper"
    for (place, method), rate, seed in itertools.product(enumerate(METHODS), RATES, range(5)):
        made = run(rate + place / 100, seed=seed, method=method)
        save(folder / f"method={method},learning_rate={rate},seed={seed}", made)
    return folder


@pytest.fixture
def compare(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    return lambda *words: (main.main(["compare", *map(str, words)]), *capsys.readouterr())


@pytest.fixture
def drawn(monkeypatch):
    figures, save_figure = [], Figure.savefig
    monkeypatch.setattr(
        Figure, "savefig", lambda f, *a, **k: (figures.append(f), save_figure(f, *a, **k))
    )
    return figures


@pytest.mark.slow
def test_a_figure_has_a_line_and_a_band_for_each_setting_in_a_column(
    paper, compare, drawn, tmp_path
):
    words = paper, "--metric", "test/accuracy", "--to", "figure.pdf", "--to", "figure.png"
    assert compare(*words)[0] == 0
    figure = drawn[-1]
    (axes,), (legend,) = figure.axes, figure.legends
    assert (len(axes.lines), len(axes.collections)) == (8, 8)
    assert (axes.get_xlabel(), axes.get_ylabel()) == ("steps", "test accuracy")
    assert legend.get_title().get_text() == "method, learning rate"
    assert [text.get_text() for text in legend.texts] == [
        f"{m}, {r}" for m in METHODS for r in RATES
    ]
    means = 0.05 * np.arange(1, 5) + 0.02
    np.testing.assert_allclose(axes.lines[0].get_ydata(), means)
    band, deviation = axes.collections[0].get_paths()[0].vertices, np.std(range(5), ddof=1) / 100
    np.testing.assert_allclose(
        np.unique(band[band[:, 0] == 40, 1]), means[-1] + [-deviation, deviation]
    )
    looks = [(line.get_color(), line.get_linestyle()) for line in axes.lines]
    assert len({*looks}) == 8
    assert looks == [(line.get_color(), line.get_linestyle()) for line in legend.legend_handles]
    box = legend.get_window_extent()
    assert 0 <= box.x0 < box.x1 <= figure.bbox.width
    assert box.y1 <= axes.get_tightbbox().y0
    assert box.height < figure.bbox.height / 3
    pdf = (tmp_path / "figure.pdf").read_bytes()
    assert re.search(rb"/MediaBox \[ 0 0 234 ", pdf)  # 3.25 inches
    assert b"/Type3" not in pdf
    assert b"CreationDate" not in pdf
    assert not (tmp_path / "comparison.png").exists()


@pytest.mark.medium
def test_several_metrics_and_axes_are_rows_and_columns(paper, compare, drawn):
    words = "--metric", "test/accuracy,loss", "--against", "steps,bytes", "--against", "seconds"
    code, _, err = compare(paper, *words, "--to", "a.svg", "--width", 5.5, "--name", "gossip=$Ours")
    assert code == 0
    assert "--one-by-one" in err
    (figure,) = drawn
    assert figure.get_figwidth() == 5.5
    assert [axes.get_ylabel() for axes in figure.axes[::3]] == ["test accuracy", "loss"]
    assert [axes.lines[0].get_xdata()[-1] for axes in figure.axes] == [40, 4000, 4] * 2
    assert figure.legends[0].texts[0].get_text() == r"\$Ours, 0.05"


def test_tables_have_the_chosen_columns_and_the_best_setting_first(paper, compare, tmp_path):
    code, out, _ = compare(paper, "--against", "bytes", "--to", "t.tex", "--to", "tables/t.csv")
    assert (code, len(out.splitlines())) == (0, 1 + 8 + 2)
    lines = (tmp_path / "t.tex").read_text().splitlines()
    assert (
        lines[3] == r"method, learning rate & runs & test accuracy $\uparrow$ & bytes per worker \\"
    )
    assert lines[5] == r"local\_sgd, 0.2 & $5$ & $\mathbf{0.9400} \pm 0.0158$ & $4{,}000$ \\"
    assert sum("mathbf" in line for line in lines) == 1
    with (tmp_path / "tables" / "t.csv").open() as file:
        best, *others = csv.DictReader(file)
    assert (best["run"], best["test/accuracy"], len(others)) == ("local_sgd, 0.2", "0.94", 7)


def test_no_rounding_is_shown_as_a_spread():
    values = [97.0, 97.00000000000001, 96.99999999999999]
    table = ranking.Table(["waiting %"], ["{:.0f}".format], [(0, [values])], {})
    assert ranking.as_markdown(table, ["a"]).splitlines()[-1] == "| a | 97 ± 0 |"
    assert ranking.as_csv(table, ["a"]).splitlines()[-1] == "a,97,0"
    assert r"a & $97$ \\" in latex_table.as_latex(table, Names("", [("a",)]))
    assert spread([97.0, 97.00001, 97.0001], form="{:.0f}".format) == "97 ± 0"
    assert spread([0.5, 0.50001]) == "0.5000 ± 0"


@pytest.mark.parametrize(
    ("mean", "size", "text"),
    [
        (41.1446, 0.4, "41.1 ± 0.4"),
        (17.6553, 1.0, "17.7 ± 1.0"),
        (0.64312, 0.0996, "0.64 ± 0.10"),
        (0.47461, 0.00024, "0.4746 ± 0.0002"),
        (-0.002, 0.5, "0.0 ± 0.5"),
        (1234.56, 78.9, "1235 ± 79"),
        (2e-5, 1.4e-5, "2.0e-05 ± 1.4e-05"),
        (1234567.0, 50000.0, "1.23e+06 ± 0.05e+06"),
        (float("nan"), 1.0, "nan ± nan"),
    ],
)
def test_a_mean_has_as_many_digits_as_its_spread_supports(mean, size, text):
    assert spread([mean - size, mean, mean + size]) == text


def test_a_name_is_text_to_latex():
    table = ranking.Table(["50%"], ["{:.0f}".format], [(0, [[np.nan]])], {})
    text = latex_table.as_latex(table, Names("", [("[a]&\\input{x}$^~#\n",)]))
    assert r"run & 50\% \\" in text
    assert (
        r"{[}a]\&\textbackslash{}input\{x\}\$\textasciicircum{}\textasciitilde{}\#\textbackslash{}n"
    ) in text
    assert "& diverged" in text


@pytest.mark.parametrize(
    ("folders", "title", "texts"),
    [
        (["rate=1,seed=0", "rate=2,seed=0"], "rate", ["1", "2"]),
        (["old/rate=1", "new/rate=2"], "rate", ["old, 1", "new, 2"]),
        (["rate=1", "baseline"], "", ["rate=1", "baseline"]),
        (["rate=1", "rate=1"], "rate", ["1", "1 (2)"]),
    ],
)
def test_names_are_short_and_differ(folders, title, texts):
    names = short_names([seeds.Group(folder, ()) for folder in folders])
    assert (names.title, names.texts) == (title, texts)


def test_no_name_has_the_folders_above_a_run_or_a_sweep():
    paths = ["/people/me/paper/rate=1", "/data/me/a/last", "/data/me/b/last", "runs/c"]
    groups = seeds.grouped({path: run(place) for place, path in enumerate(paths)})
    assert [group.name for group in groups] == ["paper/rate=1", "a/last", "b/last", "runs/c"]


def test_curves_that_are_short_or_missing_are_named(compare, tmp_path):
    save(tmp_path / "s" / "rate=1,seed=0", run(1))
    save(tmp_path / "s" / "rate=1,seed=1", run(1, seed=1, steps=20))
    save(tmp_path / "s" / "rate=2,seed=0", run(2, metric="test/auc"))
    code, _, err = compare("s", "--to", "t.md")
    assert code == 0
    assert "1: its runs end at steps 20 to 40" in err
    assert "2, seed=0 has no curve of test/accuracy against steps" in err


@pytest.mark.medium
def test_the_workdir_has_the_reports_and_the_output_is_the_plot(paper, compare, tmp_path):
    words = "--workdir", "reports", "--output", "plots/all.png", "--metric", "loss"
    assert compare(paper, *words)[0] == 0
    files = sorted(str(file.relative_to(tmp_path)) for file in tmp_path.rglob("*.*"))
    reports = [".jaxdist-written", "report.csv", "report.html", "report.md"]
    assert files == ["plots/all.png", *(f"reports/{name}" for name in reports)]
    assert not any(b"author" in (tmp_path / file).read_bytes() for file in files)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--to figure.docx", "write --to figure.pdf"),
        ("--output table.tex", "--to table.tex"),
        ("--metric accuracy", "write one of test/accuracy, loss"),
        ("--against epochs", "write --against steps,bytes"),
        ("--against simulated", "write one of steps, bytes, seconds"),
        ("--against network", "write --network ethernet_1g"),
        ("--name mine=Ours", "exact_diffusion"),
        ("--width 85", "write --width 5.5"),
    ],
)
def test_a_mistake_gives_a_one_line_error_and_writes_nothing(
    paper, compare, tmp_path, words, message
):
    code, _, err = compare(paper, *words.split())
    assert (code, err.count("\n")) == (2, 1)
    assert message in err
    assert not [*tmp_path.iterdir()]


def test_the_citation_is_that_of_this_version():
    version = jaxdist.__version__
    assert f"\nversion: {version}\n" in (runs.ROOT / "CITATION.cff").read_text("utf-8")
    assert f"Version {version}}}" in (runs.ROOT / "README.md").read_text("utf-8")
