"""Figures for a paper: a metric against an option, panels by option, and the limits and scales of axes."""

import itertools
import math

import numpy as np
import pytest
from support.recorded_runs import run, save

import jaxdist as jd
from jaxdist.cli import main

TOPOLOGIES = {"complete": 1.0, "one_peer_exponential": 0.8, "ring": 0.5}
RATES = (0.001, 0.01, 0.1)


@pytest.fixture(scope="module")
def sweep(tmp_path_factory):
    """The last accuracy is 4 * rate * TOPOLOGIES[topology] + seed / 100."""
    folder = tmp_path_factory.mktemp("sweep")
    for topology, rate, seed in itertools.product(TOPOLOGIES, RATES, range(3)):
        stored = run(rate * TOPOLOGIES[topology], seed=seed)
        stored.record["keywords"] = {"topology": topology, "sgd": {"rate": rate}, "seed": seed}
        save(folder / f"topology={topology},sgd.rate={rate},seed={seed}", stored)
    return folder


def list_texts(labels):
    return [label.get_text() for label in labels]


def test_a_metric_against_an_option_has_a_line_for_each_other_value(sweep):
    figure = jd.compare(sweep, against="sgd.rate").figure
    (axes,) = figure.axes
    assert (axes.get_xlabel(), axes.get_xscale()) == ("sgd rate", "log")
    assert list_texts(axes.get_xticklabels()) == ["0.001", "0.01", "0.1"]
    assert list_texts(figure.legends[0].texts) == [*TOPOLOGIES]
    for line, bars, factor in zip(axes.lines, axes.collections, TOPOLOGIES.values(), strict=True):
        means = 4 * factor * np.array(RATES) + 0.01
        np.testing.assert_allclose(line.get_xydata().T, [RATES, means])
        ends = np.array(bars.get_segments())[:, :, 1]
        np.testing.assert_allclose(ends.T, [means - 0.01, means + 0.01])


def test_many_integers_have_a_few_integer_ticks(tmp_path):
    for period in range(1, 21):
        save(tmp_path / f"period={period}", run(period=period))
    (axes,) = jd.compare(tmp_path, against="period").figure.axes
    assert axes.get_xticks().tolist() == [0, 5, 10, 15, 20, 25]


def test_values_that_are_not_numbers_are_not_connected(sweep):
    figure = jd.compare(sweep, against="topology", name={"ring": "Ring"}).figure
    (axes,) = figure.axes
    assert list_texts(axes.get_xticklabels()) == ["complete", "one_peer_exponential", "Ring"]
    assert {line.get_linestyle() for line in axes.lines} == {"None"}
    assert len({x for line in axes.lines for x in line.get_xdata()}) == 9
    np.testing.assert_allclose(axes.lines[-1].get_ydata(), [0.41, 0.33, 0.21])


def test_a_setting_with_a_diverged_seed_has_no_point(tmp_path):
    for rate, seed in itertools.product((1, 2, 3), range(2)):
        stored = run(rate, seed=seed)
        if (rate, seed) == (3, 1):
            stored.record["diverged"] = "step 41"
        save(tmp_path / f"rate={rate},seed={seed}", stored)
    comparison = jd.compare(tmp_path, against="rate", verbose=False)
    (axes,) = comparison.figure.axes
    np.testing.assert_allclose(axes.lines[0].get_ydata(), [4.005, 8.005, math.nan])
    assert (axes.get_xscale(), comparison.figure.legends) == ("linear", [])
    assert axes.get_xlim()[1] > 3
    assert comparison.notes == ["3: 1 of 2 runs have diverged, and its point is left out"]


def test_runs_of_any_name_are_joined_by_their_recorded_options(tmp_path):
    for name, rate, method in [("a", 1, "x"), ("b", 2, "x"), ("c", 1, "y"), ("d", 1, "y")]:
        save(tmp_path / name, run(rate, method=method))
    baseline = run()
    del baseline.record["keywords"]["rate"]
    save(tmp_path / "baseline", baseline)
    comparison = jd.compare(tmp_path, against="rate", verbose=False)
    figure = comparison.figure
    points = [line.get_xdata().tolist() for line in figure.axes[0].lines]
    lines = dict(zip(list_texts(figure.legends[0].texts), points, strict=True))
    assert lines == {"c": [1], "d": [1], "method=x": [1, 2]}
    assert comparison.notes == ["baseline has no option rate, and is left out of the figure"]


def test_an_option_may_have_the_name_of_a_cost(tmp_path):
    for steps in (10, 20):
        stored = run(steps=steps)
        stored.record["keywords"]["steps"] = steps
        save(tmp_path / f"steps={steps}", stored)
    comparison = jd.compare(tmp_path, against="option.steps", verbose=False)
    np.testing.assert_allclose(
        comparison.figure.axes[0].lines[0].get_xydata(), [[10, 0.1], [20, 0.2]]
    )
    assert "the runs end at steps 10 to 20" in comparison.notes[0]


def test_panels_share_their_axes_and_their_legend(sweep):
    figure = jd.compare(sweep, panels="topology", metric=["test/accuracy", "loss"]).figure
    assert [axes.get_title().split()[-1] for axes in figure.axes] == [*TOPOLOGIES] * 2
    assert list_texts(figure.legends[0].texts) == ["0.001", "0.01", "0.1"]
    colors = [handle.get_color() for handle in figure.legends[0].legend_handles]
    for axes, factor in zip(figure.axes, TOPOLOGIES.values(), strict=False):
        assert [line.get_color() for line in axes.lines] == colors
        lasts = [line.get_ydata()[-1] for line in axes.lines]
        np.testing.assert_allclose(lasts, 4 * factor * np.array(RATES) + 0.01)
    assert len({axes.get_ylim() for axes in figure.axes}) == 2


def test_many_panels_continue_in_the_next_row(tmp_path):
    for rate in (1, 2, 5, 10, 20):
        save(tmp_path / f"rate={rate}", run(rate))
    figure = jd.compare(tmp_path, panels="rate").figure
    assert [axes.get_title() for axes in figure.axes] == [f"rate: {x}" for x in (1, 2, 5, 10, 20)]
    assert figure.axes[0].get_gridspec().get_geometry() == (2, 3)
    assert [axes.get_xlabel() for axes in figure.axes] == ["", "", "steps", "steps", "steps"]


def test_limits_and_scales_apply_to_all_axes_or_to_the_named_one(sweep):
    figure = jd.compare(
        sweep,
        metric=["test/accuracy", "loss"],
        against=["steps", "bytes"],
        xlim={"steps": (10, 30)},
        xscale={"bytes": "log"},
        ylim={"test/accuracy": (0.1, None), "loss": (0.5, 4)},
        yscale={"loss": "log"},
    ).figure
    scales = [(axes.get_xscale(), axes.get_yscale()) for axes in figure.axes]
    assert scales == [(x, y) for y in ("linear", "log") for x in ("linear", "log")]
    accuracy, _, loss, of_bytes = figure.axes
    assert accuracy.get_xlim() == loss.get_xlim() == (10, 30)
    assert of_bytes.get_xlim()[1] > 4000
    assert of_bytes.get_ylim() == (0.5, 4)
    assert accuracy.get_ylim()[0] == 0.1 < 0.42 < accuracy.get_ylim()[1]


def test_an_axis_is_not_logarithmic_against_the_users_choice(tmp_path):
    save(tmp_path / "a", run())
    choices = [{}, {"yscale": "linear"}, {"ylim": (0, None)}]
    figures = [jd.compare(tmp_path, metric="loss", **choice).figure for choice in choices]
    assert [figure.axes[0].get_yscale() for figure in figures] == ["log", "linear", "linear"]


@pytest.mark.medium
def test_what_an_axis_hides_is_noted(tmp_path):
    save(tmp_path / "a", run(-0.1))
    empty = jd.compare(tmp_path, metric="loss", ylim=(5, None), verbose=False)
    assert empty.notes == ["no point of loss against steps is within the limits"]
    low, high = empty.figure.axes[0].get_ylim()
    assert 5 == low < high
    lines = []
    jd.compare(tmp_path, xlim=(10, 30), output=tmp_path / "all.png", log=lines.append)
    assert lines[0].endswith("all.png: no point of loss against bytes is within the limits")
    negative = jd.compare(tmp_path, metric="test/accuracy", yscale="log", verbose=False)
    assert "at which test/accuracy is 0 or less" in negative.notes[0]
    assert negative.figure.axes[0].get_yscale() == "log"


@pytest.mark.medium
@pytest.mark.parametrize(
    "options",
    [
        {"against": "topology", "panels": "sgd.rate"},
        {"against": "bytes", "xscale": "log", "panels": "topology", "yscale": "log"},
    ],
    ids=["categories", "logarithmic"],
)
def test_no_text_is_cut_or_overlaps_its_neighbor(sweep, options):
    name = {"test/accuracy": "Top-1 accuracy on the held-out test set"}
    figure = jd.compare(sweep, name=name, **options).figure
    figure.draw_without_rendering()
    box = figure.get_tightbbox()
    assert min(box.x0, box.y0, figure.get_figwidth() - box.x1, figure.get_figheight() - box.y1) >= 0
    for axes in figure.axes:
        assert axes.bbox.height > 0.9 * figure.dpi
        low, high = axes.get_xlim()
        labels = axes.get_xticklabels(which="both")
        upright = [x for x in labels if x.get_text() and not x.get_rotation()]
        boxes = [x.get_window_extent() for x in upright if low <= x.get_position()[0] <= high]
        assert not any(a.overlaps(b) for a, b in itertools.combinations(boxes, 2))


@pytest.mark.slow
def test_the_command_draws_the_same_figure(sweep, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    words = "--against sgd.rate --panels topology --xscale linear --xlim 0, --ylim -0.1,1"
    words += " --yscale test/accuracy=symlog --name test/accuracy=Top-1 --to a.svg --to a.tex"
    assert main.main(["compare", str(sweep), *words.split()]) == 0
    jd.compare(
        sweep,
        against="sgd.rate",
        panels="topology",
        xscale="linear",
        xlim=(0, None),
        ylim=(-0.1, 1),
        yscale="symlog",
        name={"test/accuracy": "Top-1"},
        to="b.svg",
    )
    assert (tmp_path / "a.svg").read_bytes() == (tmp_path / "b.svg").read_bytes()
    assert r"Top-1 $\uparrow$" in (tmp_path / "a.tex").read_text()


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--against rate", "an option of the runs, which differ in topology, sgd.rate"),
        ("--against steps,topology", "write --against topology"),
        ("--panels seed", "expected an option of the runs"),
        ("--panels topology --against topology", "is the x axis already"),
        ("--against topology --xscale log", "are not all numbers"),
        ("--ylim 1,0", "write --ylim 0.9,1"),
        ("--ylim 1", "write --ylim 0.9,1"),
        ("--ylim nan,1", "write --ylim 0.9,1"),
        ("--ylim 0,1 --ylim 0,2", "write only one"),
        ("--ylim accuracy=0,1", "write one of loss, test/accuracy"),
        ("--xlim seconds=0,1", "write one of steps, bytes"),
        ("--yscale logarithmic", "expected one of linear, log, symlog"),
        ("--yscale log --ylim loss=0,1", "needs limits above 0"),
    ],
)
def test_a_mistake_gives_one_line_and_writes_nothing(
    sweep, tmp_path, monkeypatch, capsys, words, message
):
    monkeypatch.chdir(tmp_path)
    assert main.main(["compare", str(sweep), *words.split()]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
    assert not [*tmp_path.iterdir()]


def test_zero_and_a_tiny_value_of_an_option_are_apart(tmp_path):
    for decay in (0, 1e-4, 0.1):
        save(tmp_path / f"decay={decay}", run(decay=decay))
    for scale in (None, "symlog"):
        (axes,) = jd.compare(tmp_path, against="decay", xscale=scale).figure.axes
        assert list_texts(axes.get_xticklabels()) == ["0", "0.0001", "0.1"]
        zero, tiny, large = axes.xaxis.get_transform().transform([0, 1e-4, 0.1])
        assert tiny - zero > 0.2 * (large - zero)


def test_a_name_is_a_formula_only_on_request(sweep, tmp_path):
    options = {"against": "sgd.rate", "name": {"sgd.rate": r"$\eta_0$ in %"}}
    assert jd.compare(sweep, **options).figure.axes[0].get_xlabel() == r"\$\eta_0\$ in %"

    comparison = jd.compare(sweep, **options, math=True, to=tmp_path / "table.tex")
    assert comparison.figure.axes[0].get_xlabel() == r"$\eta_0$ in %"
    assert r"$\eta_0$ in \%" in (tmp_path / "table.tex").read_text()
    with pytest.raises(jd.Refused, match="cannot read the formula"):
        jd.compare(sweep, name={"ring": r"$\nosuch$"}, math=True)


def test_a_curve_that_explodes_does_not_set_the_limits(tmp_path):
    save(tmp_path / "rate=0.1", run(0.1))
    diverged = run(0.2, steps=12)
    diverged.record["diverged"] = "step 13"
    for line in diverged.lines:
        line["loss"] = 10.0 ** line["step"]
    save(tmp_path / "rate=0.2", diverged)
    for scale in (None, "linear"):
        (axes,) = jd.compare(tmp_path, metric="loss", yscale=scale).figure.axes
        assert 1 < axes.get_ylim()[1] < 2


@pytest.mark.parametrize("scale", [None, "log"])
def test_the_y_axis_fits_what_lies_within_the_limits_of_x(tmp_path, scale):
    save(tmp_path / "run", run())
    (axes,) = jd.compare(tmp_path, metric="loss", xlim=(20, None), yscale=scale).figure.axes
    low, high = axes.get_ylim()
    assert 0.02 < low < 1 / 40
    assert 1 / 20 < high < 0.06
