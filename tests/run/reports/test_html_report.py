"""The page of a comparison: nothing in it runs or loads but its own script, and its numbers are the runs'."""

import base64
import csv
import hashlib
import itertools
import json
import math
import os
import re
import shutil
import subprocess
from html.parser import HTMLParser

import numpy as np
import pytest
import runs
from support.recorded_runs import run, save

from jaxdist.cli import main
from jaxdist.errors import Refused
from jaxdist.processes.lifecycle.goodput import Goodput
from jaxdist.run.reports import network_time, page, plots, svg_curves
from jaxdist.run.reports.comparison import Run
from jaxdist.run.reports.sample import sampled

EVIL = '"></script></title><script>alert(1)</script><img src=x onerror=alert(1)>'


def write(compared, folder, **options):
    for name, text in page.texts(compared, **options).items():
        (folder / name).write_bytes(text.encode("utf-8", "replace"))


def rows(folder):
    with (folder / "report.csv").open(encoding="utf-8") as file:
        return list(csv.DictReader(file))


def embedded(folder):
    text = (folder / "report.html").read_text("utf-8")
    return json.loads(re.search(r'<script type="application/json".*?>(.*?)</script>', text)[1])


def test_the_report_says_the_goodput_of_all_seeds(tmp_path):
    times = [
        Goodput(100.0, {"training": 0.9, "compiling": 0.1}),
        Goodput(300.0, {"training": 0.5, "down": 0.5}),
    ]
    seeds = {f"a/seed={n}": run(seed=n)._replace(time=spent) for n, spent in enumerate(times)}
    write({**seeds, "b": run(0.2)}, tmp_path)
    text = (tmp_path / "report.html").read_text("utf-8").split("Where the time went")[1]
    cells = re.findall(r"<t[hd]>(.*?)</t[hd]>", text)
    assert cells[:5] == ["run", "process time", "training", "down", "compiling"]
    assert cells[5:] == ["a", "6.7 min", "60.0 %", "37.5 %", "2.5 %"]
    column = {row["run"]: row["training % of wall time"] for row in rows(tmp_path)}
    assert column == {"a": "70", "b": ""}
    write({"b": run(0.2)}, tmp_path)
    assert "Where the time went" not in (tmp_path / "report.html").read_text("utf-8")


def test_no_text_of_a_run_becomes_part_of_the_page(tmp_path):
    made = run(metric=f"test/{EVIL}", note=EVIL)
    write({f"a/{EVIL}": made, "a/b": run(0.2)}, tmp_path)
    tags, attributes, texts = [], [], []
    parser = HTMLParser()
    parser.handle_starttag = lambda tag, given: (tags.append(tag), attributes.extend(given))
    parser.handle_data = texts.append
    text = (tmp_path / "report.html").read_text("utf-8")
    parser.feed(text)
    assert tags.count("script") == 2
    assert not {*tags} & {"img", "link", "iframe", "object", "base"}
    assert not [name for name, _ in attributes if name in ("src", "href") or name.startswith("on")]
    assert not re.search(r"url\(|@import", text)
    assert texts.count(EVIL) >= 3  # the run in two tables, and its keyword
    assert EVIL in embedded(tmp_path)["runs"]
    allowed = re.search("script-src 'sha256-(.+?)'", text)[1]
    script = text.split("<script>")[-1].split("</script>")[0]
    assert base64.b64decode(allowed) == hashlib.sha256(script.encode()).digest()


def test_runs_that_differ_only_in_their_seed_are_a_line_with_a_band(tmp_path):
    made = {f"a/rate={rate},seed={n}": run(rate, seed=n) for rate in (0.1, 0.2) for n in range(3)}
    write(made, tmp_path)
    data = embedded(tmp_path)
    assert data["runs"] == ["rate=0.2", "rate=0.1"]
    accuracy = data["metrics"][1]["0"]
    assert accuracy["step"] == [10, 20, 30, 40]
    np.testing.assert_allclose(accuracy["mean"], [0.21, 0.41, 0.61, 0.81])
    np.testing.assert_allclose(accuracy["std"], 0.01)
    figures = (tmp_path / "report.html").read_text("utf-8").split("<figure")[1:]
    assert len(figures) == 2 * 3  # metrics, costs
    assert all(text.count("<polyline") == text.count("<polygon") == 2 for text in figures)


def test_copies_of_a_run_are_lines_of_their_own(tmp_path):
    write({"a": run(), "b": run(), "c": run(seed=1)}, tmp_path)
    assert sorted(embedded(tmp_path)["runs"]) == ["a, c", "b"]


def test_the_table_is_sorted_by_the_steps_to_a_target(tmp_path):
    made = {
        "slow": run(0.1, steps=90),
        "fast/seed=0": run(0.2, seed=0),
        "fast/seed=2": run(0.2, seed=2),
        "half/seed=0": run(0.3, seed=0),
        "half/seed=1": run(0.3, seed=1, steps=10),
        "never": run(0.01),
    }
    write(made, tmp_path, target="test/accuracy=0.41")
    first, second, half, last = rows(tmp_path)
    names = ["fast", "slow", "half", "never"]
    assert [row["run"] for row in (first, second, half, last)] == names
    assert (half["runs"], half["reached by"]) == ("2", "1")
    assert [float(first[f"steps to 0.41{end}"]) for end in ("", " (std)")] == [25, math.sqrt(50)]
    assert float(second["bytes per worker to 0.41"]) == 5000
    assert (last["reached by"], last["steps to 0.41"]) == ("0", "")
    markdown = (tmp_path / "report.md").read_text("utf-8").splitlines()
    assert markdown[2].startswith("| fast | 2 | 2 | 25 ± 7.1 | 2,500 ± 707 |")


def test_without_a_target_the_best_last_value_comes_first(tmp_path):
    write({"a": run(0.1), "b": run(0.2), "c": run(math.nan)}, tmp_path)
    assert [row["run"] for row in rows(tmp_path)] == ["b", "a", "c"]
    write({"a": run(0.2, better="lower"), "b": run(0.1, better="lower")}, tmp_path)
    assert [row["run"] for row in rows(tmp_path)] == ["b", "a"]


def test_runs_without_common_metrics_and_finite_values_are_shown(tmp_path):
    diverged = run(0.3)
    diverged = diverged._replace(lines=[{**line, "loss": math.nan} for line in diverged.lines])
    write({"a": run(), "b": run(0.2, metric="test/auc"), "c": diverged}, tmp_path)
    loss, accuracy, auc = embedded(tmp_path)["metrics"]
    assert [len(loss), len(accuracy), len(auc)] == [2, 2, 1]
    assert {row["run"]: row["test/auc"] for row in rows(tmp_path)} == {"a": "", "b": "0.8", "c": ""}


@pytest.mark.parametrize(
    ("target", "better", "message"),
    [
        ("test/accuracy", "higher", "a metric and a number; write --target test/accuracy=0.95"),
        ("test/accuracy=nan", "higher", "a metric and a number"),
        ("test/auc=0.5", "higher", "no run has test/auc; write one of loss, test/accuracy"),
        ("test/accuracy=0.5", None, "do not record whether higher or lower"),
    ],
)
def test_a_target_without_meaning_is_rejected_and_nothing_written(
    tmp_path, target, better, message
):
    with pytest.raises(Refused, match=message):
        write({"a": run(better=better)}, tmp_path, target=target)
    assert not list(tmp_path.iterdir())


def test_a_network_adds_an_axis(tmp_path):
    link = network_time.link("ethernet_1g", 0.5)
    made = run()
    write(
        {"a": Run(sampled(made.lines, add_fields=network_time.timer(link)), made.record)},
        tmp_path,
        link=link,
    )
    seconds = embedded(tmp_path)["metrics"][1]["0"]["network_seconds"]
    sent = 100 / 1.25e8 + 5e-5
    np.testing.assert_allclose(seconds, [t * (0.5 + sent) for t in (10, 20, 30, 40)], rtol=1e-4)
    table = (tmp_path / "report.md").read_text("utf-8")
    heads, _, cells = (
        [cell.strip() for cell in line.split("|")] for line in table.splitlines()[:3]
    )
    shares = dict(zip(heads, cells, strict=True))
    assert (shares["of it compute %"], shares["latency %"], shares["bandwidth %"]) == (
        "100",
        "0",
        "0",
    )
    with pytest.raises(Refused, match="--network ethernet_1g"):
        network_time.link(None, 0.5)


def test_staleness_and_what_simulated_workers_wait_for_are_shown(tmp_path):
    made = run()
    for line in made.lines:
        line |= {"mean_staleness": 3.0, "simulated_seconds": 2.0 * line["step"]}
        line |= {"waiting_seconds": 0.5, "exchange_seconds": 1.0}
    write({"a": made._replace(lines=sampled(made.lines))}, tmp_path)
    assert "mean staleness</figcaption>" in (tmp_path / "report.html").read_text("utf-8")
    assert embedded(tmp_path)["metrics"][2]["0"]["mean"][-1] == 3.0
    (row,) = rows(tmp_path)
    assert (row["of it waiting %"], row["exchange %"]) == ("25", "50")


def test_a_spreadsheet_takes_no_name_for_a_formula(tmp_path):
    made = {name: run(metric=f"@{name}/auc") for name in ("=1+1", "+mixup", "@home", "-a", "\t=1")}
    write(made, tmp_path)
    with (tmp_path / "report.csv").open(encoding="utf-8", newline="") as file:
        heads, *cells = csv.reader(file)
    assert [row[0] for row in cells] == [f"'{name}" for name in made]
    assert "'@=1+1/auc" in heads
    texts = [text for text in (*heads, *itertools.chain(*cells)) if text]
    assert [text for text in texts if text[0] in "=+-@\t" and not is_number(text)] == []


def is_number(text):
    try:
        return math.isfinite(float(text))
    except ValueError:
        return False


NAMES = ["a$x_$b$", "$\\frac$", "_$", "a\x1b[2J\nb", "[red]c"]


def test_names_are_text_to_the_terminal_and_to_the_plots(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for number, name in enumerate(NAMES):
        save(tmp_path / name, run(0.1 + number, metric=f"{name}/{name}"))
    assert main.main(["compare", *NAMES]) == 0
    printed = capsys.readouterr().out
    assert "\x1b" not in printed
    _, *rows_printed, _, _ = printed.splitlines()
    names = [line.split("  ")[0] for line in rows_printed]
    assert names == [*NAMES[:3], "a\\x1b[2J\\nb", NAMES[4]]
    assert (tmp_path / "report.md").read_text("utf-8").count("\n") == 4 + len(NAMES)


@pytest.mark.medium
@pytest.mark.parametrize("name", NAMES)
def test_the_plot_of_a_run_has_the_names_of_its_metrics_and_its_config(tmp_path, name):
    made = run(metric=f"{name}/{name}")
    plots.draw_run(made.lines, tmp_path / "run.svg", title=name)
    assert (tmp_path / "run.svg").stat().st_size > 1000


@pytest.mark.parametrize("count", [1, 5, 16])
def test_names_next_to_lines_do_not_overlap(count):
    places = np.random.default_rng(count).uniform(svg_curves.BOTTOM - 20, svg_curves.BOTTOM, count)
    moved = svg_curves.spread_apart([*places], svg_curves.TOP, svg_curves.BOTTOM)
    assert [*np.argsort(moved)] == [*np.argsort(places)]
    assert np.diff(np.sort(moved)).min(initial=svg_curves.GAP) > svg_curves.GAP - 1e-6
    assert svg_curves.TOP <= min(moved) <= max(moved) <= svg_curves.BOTTOM


def test_a_sweep_expands_to_all_its_runs_and_its_report_replaces_no_notes(tmp_path, capsys):
    for seed in range(2):
        save(tmp_path / "sweep" / f"seed={seed}", run(seed=seed))
    save(tmp_path / "sweep" / "seed=2", run(seed=2, steps=0))
    (tmp_path / "report.md").write_text("my notes")
    assert main.main(["compare", str(tmp_path / "sweep"), "--workdir", str(tmp_path)]) == 0
    assert (tmp_path / "report.md").read_text() == "my notes"
    assert "all seeds" in (tmp_path / "report.1.md").read_text("utf-8")
    assert "seed=2 has no metrics yet and is left out" in capsys.readouterr().err
    assert [(row["run"], row["runs"]) for row in rows(tmp_path)] == [("all seeds", "2")]
    assert (tmp_path / "comparison.png").exists()
    empty = str(tmp_path / "sweep" / "seed=2")
    assert main.main(["compare", empty, str(tmp_path / "sweep")]) == 2
    assert "seed=2 has no metrics yet; run jaxdist train" in capsys.readouterr().err


def test_a_run_counts_once_however_many_links_lead_to_it(tmp_path, capsys):
    for name in ("a", "b"):
        save(tmp_path / "runs" / name, run())
    (tmp_path / "runs" / "0").symlink_to("a")
    folder = str(tmp_path / "runs")
    words = ["compare", folder, f"{folder}/0", f"{folder}/../runs/b", "--workdir", str(tmp_path)]
    assert main.main(words) == 0
    assert [row["run"] for row in rows(tmp_path)] == ["a", "b"]
    assert main.main(["compare", f"{folder}/0", f"{folder}/a"]) == 2
    assert "needs two different runs" in capsys.readouterr().err


def test_two_configs_of_a_name_are_rejected_before_training(tmp_path, capsys):
    files = [tmp_path / folder / "small.py" for folder in "ab"]
    for file in files:
        file.parent.mkdir()
        file.write_text(runs.SMALL)
    assert main.main(["compare", *map(str, files), "--workdir", str(tmp_path)]) == 2
    assert "rename one of them" in capsys.readouterr().err
    assert not (tmp_path / "runs").exists()


@pytest.mark.slow
def test_a_config_is_trained_once_and_compared(tmp_path, capsys):
    config = runs.small(tmp_path)
    words = ["compare", config, "--workdir", str(tmp_path), "--target", "loss=1"]
    assert main.main(words) == 0
    assert "fresh run" in capsys.readouterr().out
    before = runs.lines(tmp_path / "runs" / "small")
    assert main.main(words) == 0
    assert "fresh run" not in capsys.readouterr().out
    assert runs.lines(tmp_path / "runs" / "small") == before
    assert [row["run"] for row in rows(tmp_path)] == ["small"]


def test_every_metric_has_a_plot_and_the_worst_worker_a_column(tmp_path):
    made = run()
    made.lines[-1].update({"test/worst_accuracy": 0.25, "gradient_norm": 2.0, "aux.balance": 1.0})
    write({"a": made}, tmp_path)
    text = (tmp_path / "report.html").read_text("utf-8")
    assert [*dict.fromkeys(re.findall("<figcaption>(.*?)<", text))] == [
        "loss",
        "test/accuracy (higher is better)",
        "test/worst accuracy (higher is better)",
        "gradient norm",
        "aux.balance",
    ]
    assert '<td data-mean="0.25">' in text
    assert rows(tmp_path)[0]["test/worst_accuracy"] == "0.25"
    write({"a": made}, tmp_path, target="test/worst_accuracy=0.2")
    assert rows(tmp_path)[0]["steps to 0.2"] == "40"


NAMES_OF_LINES = {
    "short": ["ring", "torus"],
    "long": ["ring", "one_peer_exponential_with_a_very_long_name"],
    "wide": ["ring", "W" * 9],
    "many": [f"n{number}" for number in range(20)],
}


@pytest.mark.parametrize("names", NAMES_OF_LINES.values(), ids=NAMES_OF_LINES)
def test_every_line_has_its_whole_name_in_every_plot(tmp_path, names):
    write({name: run(number) for number, name in enumerate(names)}, tmp_path)
    figures = re.findall("<figure.*?</figure>", (tmp_path / "report.html").read_text("utf-8"))
    for figure in figures:
        assert {*re.findall(r">([^<>]+)</(?:text|li)>", figure)} >= {*names}


MEASURE = """<script>
const cut = [];
for (const figure of document.querySelectorAll("figure")) {
  const outer = figure.getBoundingClientRect();
  for (const label of figure.querySelectorAll("text, li, figcaption")) {
    const box = label.getBoundingClientRect();
    if (box.left < outer.left - 1 || box.right > outer.right + 1) cut.push(label.textContent);
  }
}
for (const part of document.querySelectorAll("html, fieldset, figure")) {
  if (part.scrollWidth > part.clientWidth + 1) cut.push(part.tagName);
}
document.title = "cut: " + JSON.stringify(cut);
</script>"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.skipif(not shutil.which("chromium"), reason="needs chromium")
def test_a_browser_cuts_no_label(tmp_path):
    pages = []
    for names in NAMES_OF_LINES.values():
        made = {name: run(-1.234e-5 * (1 + number / 99)) for number, name in enumerate(names)}
        pages.append(page.texts(made)["report.html"])
    # Without its scripts, the page shows the plots against all costs.
    bodies = [re.sub(r"(?s)<script.*</script>|<meta http-equiv.*?>", "", text) for text in pages]
    file = tmp_path / "report.html"
    file.write_text("".join(bodies).replace("<form hidden>", "<form>") + MEASURE, "utf-8")
    flags = "--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking"
    flags += " --disable-component-update --disable-sync --window-size=1280,900 --dump-dom"
    command = ["chromium", *flags.split(), f"--user-data-dir={tmp_path / 'profile'}"]
    if os.geteuid() == 0:
        command.append("--no-sandbox")
    done = subprocess.run([*command, file.as_uri()], capture_output=True, text=True, check=True)
    assert re.findall("<title>(cut: .*?)</title>", done.stdout) == ["cut: []"]


def test_a_curve_that_explodes_does_not_flatten_the_others():
    def list_loss_ticks(compared):
        loss_plot = page.texts(compared)["report.html"].split("</svg>")[0]
        return re.findall(r'<text class="y"[^>]*>([^<]*)', loss_plot)

    diverged = run(0.2, steps=12)
    diverged.record["diverged"] = "step 13"
    for line in diverged.lines:
        line["loss"] = 10.0 ** line["step"]
    assert list_loss_ticks({"a": run(), "b": diverged}) == ["0.03", "0.1", "0.3", "1"]
    assert list_loss_ticks({"b": diverged})[-1] == "100G"
