"""Trains the configs of a field with several seeds, and writes the results into configs/README.md.

python -m benchmarks results --fields digits signals recommend credit medicine
python -m benchmarks results --fields vision gpt --one-by-one    # 40 minutes on 2 CPU cores
python -m benchmarks results --fields sentiment --tune    # first choose its options again, see tuning.py

Runs are kept in `runs/results`: a stopped command resumes where it was, and a finished run is not repeated.
After a change of the code or of a library, all runs start from scratch in another subfolder.
"""

import dataclasses
import os
import re
import sys
import typing
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

os.environ.setdefault("JAX_PLATFORMS", "cpu")

import numpy as np

import jaxdist as jd
from benchmarks.convergence import curves, tuning
from benchmarks.harness import provenance
from jaxdist.errors import Refused
from jaxdist.run.config import command_line, config_module
from jaxdist.run.config.config_file import Config
from jaxdist.run.reports.comparison import Run, final_values, spread
from jaxdist.run.sweeps import sweep
from jaxdist.storage.metric_records import get_direction, metric_names, read_metrics

CONFIGS = Path(__file__).resolve().parents[2] / "configs"
PAGE = CONFIGS / "README.md"
PICTURES = CONFIGS.parent / "docs" / "results"
# How the names of a field's configs begin, and its heading. A field has a config for each algorithm, or one
# with the keyword `algorithm`.
FIELDS = {
    "digits": "Handwritten digits",
    "vision": "Image classification",
    "signals": "1-D signals (MNIST-1D)",
    "gpt": "Language modeling",
    "language": "A Llama-style language model",
    "recommend": "Recommendation",
    "credit": "Credit risk",
    "medicine": "Medicine",
    "generation": "Image generation",
    "speech": "Speech recognition",
    "detection": "Detection of handwritten digits",
    "sentiment": "Sentiment",
    "translation": "Translation",
}
# The data of the first three must be downloaded. The next two predict other things than their fields: clicks
# instead of ratings, and single paragraphs. The next three train longer than the other gpt configs, or begin
# with a pretrained model. The last are gpt with fewer workers, for larger models, and digits_diloco on
# two sites, each of which would wait for the other. An asynchronous algorithm has a clock of its own.
LEFT_OUT = {
    *("vision_cifar10", "vision_imagenet", "vision_resnet_gossip"),
    *("recommend_dlrm", "gpt_paragraphs"),
    *("gpt_muloco", "gpt_sparseloco", "gpt_finetune"),
    *("gpt_sharded", "digits_joint"),
    "digits_asynchronous",
}
# These fields show the text of another config, which somebody has trained into `--folder`, on a file: the
# letters of a model that begins with nothing are no words yet.
TEXTS = {"gpt": "gpt_finetune"}
SHOWN = 2  # metrics in a table
EVALUATIONS = 5  # of a run, at least: the points of its curve
SAMPLE_LINES = 6  # of a generated text
NETWORK, COMPUTE_SECONDS = "ethernet_1g", 0.01  # The introduction of the page names both.


class Result(NamedTuple):
    """The result of a config.

    Attributes:
      name: the name of the config, with its method if it has several: `"speech --algorithm gossip"`.
      runs: for each seed the lines of its metrics.
      better: for each metric `"higher"`, `"lower"` or nothing.
      text: what the model of the first seed writes after its training; empty if it writes no text.
      options: the tuned options, as on a command line; empty if the config has its defaults.
    """

    name: str
    runs: Sequence[Sequence[dict[str, Any]]]
    better: dict[str, str]
    text: str = ""
    options: str = ""

    def values(self, name: str) -> list[float]:
        """For each seed the last value that was recorded under a name."""
        return [final_values(Run(lines, {})).get(name, np.nan) for lines in self.runs]

    def mean_text(self, name: str) -> str:
        """The mean of a metric, with the digits that its spread supports; three for a single seed."""
        values = self.values(name)
        if len(values) == 1:
            return format(values[0], "#.3g" if abs(values[0]) < 99.95 else ",.0f")
        return spread(values).partition(" ± ")[0]

    def cell(self, name: str) -> str:
        """The mean of a metric, and its standard deviation if there are several seeds."""
        return spread(self.values(name)) if len(self.runs) > 1 else self.mean_text(name)

    def curves(self, metric: str) -> list[curves.Curve]:
        """For each seed the values of a metric, with their steps."""
        return [
            [(line["step"], line[metric]) for line in lines if metric in line]
            for lines in self.runs
        ]


def methods_of(file: Path) -> tuple[str, ...]:
    """The values of a config's keyword `algorithm`; `("",)` if it has none.

    >>> methods_of(CONFIGS / "image_folder.py"), methods_of(CONFIGS / "digits_ring.py")
    (('all_reduce', 'gossip', 'diloco', 'federated'), ('',))
    >>> methods_of(CONFIGS / "language_model.py")[:2]
    ('all_reduce', 'zero')
    """
    hints = typing.get_type_hints(config_module.load(file).experiment)
    values = typing.get_args(hints.get("algorithm"))
    if type(None) in values:  # Literal[...] | None
        values = typing.get_args(values[0])
    return values or ("",)


def result(
    file: Path, method: str, seeds: int, *, folder: Path, one_by_one: bool, tune: bool = False
) -> Result:
    """Trains a config with all seeds, and with its tuned options if it has any."""
    options = ["--algorithm", method] if method else []
    name, folder = " ".join([file.stem, *options]), folder / file.stem / method

    def read(runs: Sequence[sweep.Member]) -> list[Config]:
        return [_timed(config) for config in sweep.read_all(str(file), options, runs, _say)]

    if tune and name in tuning.GRIDS:
        tuning.tune(name, read, folder, one_by_one=one_by_one, log=_say)
    # The run of seed 0 has the folder of the sweep's winner, so it is not repeated.
    runs = sweep.members(tuning.chosen(name), seeds)
    configs, folders = read(runs), [folder / run.name for run in runs]
    if not sweep.train_all(configs, folder, runs, one_by_one=one_by_one, log=_say):
        raise KeyboardInterrupt
    lines = [read_metrics(place) for place in folders]
    ends = {name: of.better for name, of in configs[0].experiment.task.evaluations.items()}
    better = {name: get_direction({"better": ends}, name) for name in metric_names(lines[0])}
    sample = folders[0] / "samples" / "text.txt"
    text = sample.read_text("utf-8") if sample.exists() else ""
    return Result(name, lines, better, text, tuning.options(name))


def _timed(config: Config) -> Config:
    """The config with a simulated cluster, and with enough evaluations for a curve."""
    made = config.experiment
    clock = jd.clock.constant(made.workers, seconds=COMPUTE_SECONDS)
    timed = made.execution._replace(clock=clock, network=jd.network.PRESETS[NETWORK])
    often = min(made.evaluate_every, max(made.steps // EVALUATIONS, 1))
    changed = dataclasses.replace(made, execution=timed, evaluate_every=often)
    return config._replace(experiment=changed)


def _say(line: str) -> None:
    print(line, file=sys.stderr)


def section(title: str, results: Sequence[Result]) -> str:
    """Which config of a task is best and which sends least, followed by their table.

    >>> def made(name, auc, size):
    ...     runs = [[{"test/auc": auc + x, "bytes_sent": size}] for x in (-0.0234, 0.0456)]
    ...     return Result(name, runs, {"test/auc": "higher"})
    >>> print(section("Loans", [made("a", 0.75, 8e6), made("b", 0.5, 2e6)]).split("\\n\\n")[1])
    `a` has the best test/auc, 0.76.
    `b` sends the least, 2 MB instead of 8 MB, and reaches 0.51.
    """
    metrics = [*results[0].better][:SHOWN]
    costs = {
        "step": ("steps", 1, ",.0f"),
        "bytes_sent": ("MB sent by a worker", 1e-6, ",.3g"),
        "simulated_seconds": ("simulated s", 1, ",.1f"),
    }
    is_tuned = any(made.options for made in results)
    rows = [
        [
            "config",
            *["tuned options"] * is_tuned,
            *metrics,
            *(word for word, _, _ in costs.values()),
        ]
    ]
    rows.append(["---"] * len(rows[0]))
    for made in results:
        cells = [f"`{made.options}`"] * is_tuned + [made.cell(name) for name in metrics]
        for name, (_, scale, form) in costs.items():
            mean = np.mean(made.values(name))
            form = ",.0f" if scale * mean >= 1000 else form
            cells.append(format(scale * mean, form) if np.isfinite(mean) else "-")
        rows.append([f"[{made.name}]({made.name.split()[0]}.py)", *cells])
    table = "\n".join(f"| {' | '.join(row)} |" for row in rows)
    note = tuning.note([made.name for made in results])
    prose = re.sub(r"(?<=\.) ", "\n", f"{verdict(results)}\n\n{note}")  # one sentence a line
    return f"## {title}\n\n{prose}\n\n{table}\n"


def verdict(results: Sequence[Result]) -> str:
    """Which configs are best by the first metric, and which one sends the fewest bytes.

    A config counts as best if it is behind by less than the larger standard deviation of the two.
    """
    metric, end = next(iter(results[0].better.items()))

    def mean(made: Result, name: str = metric) -> float:
        return float(np.mean(made.values(name)))

    def deviation(made: Result) -> float:
        return float(np.std(made.values(metric), ddof=1)) if len(made.runs) > 1 else 0.0

    best = min(results, key=lambda made: mean(made) * (-1 if end == "higher" else 1))
    alike = [
        made
        for made in results
        if abs(mean(made) - mean(best)) <= max(deviation(made), deviation(best))
    ]
    text = f"`{best.name}` has the best {metric}, {best.mean_text(metric)}."
    if len(best.runs) == 1:
        text += " A single seed does not tell close results apart."
    if close := [f"`{made.name}`" for made in alike if made is not best]:
        *others, last = close
        names = f"{', '.join(others)} and {last} are" if others else f"{last} is"
        text += f" {names} within a standard deviation of it."
    least = min(results, key=lambda made: mean(made, "bytes_sent"))
    most, fewest = mean(best, "bytes_sent"), mean(least, "bytes_sent")
    if fewest >= most:
        return f"{text} No other config sends fewer bytes."
    return (
        f"{text} `{least.name}` sends the least, {figure(fewest / 1e6)} MB instead of "
        f"{figure(most / 1e6)} MB, and reaches {least.mean_text(metric)}."
    )


def figure(value: float) -> str:
    """A number with three significant digits, or with all digits before the point."""
    return format(value, ",.0f" if value >= 1000 else ",.3g")


def picture(field: str, results: Sequence[Result]) -> str:
    """Draws the first metric of a field into docs/results; returns the line of Markdown that shows it."""
    metric = next(iter(results[0].better))
    PICTURES.mkdir(exist_ok=True)
    short = re.compile(f"{field}(_| --algorithm )")
    lines = {short.sub("", made.name): made.curves(metric) for made in results}
    curves.draw(lines, PICTURES / f"{field}.svg", metric=metric)
    return f"\n![{metric} of each config against steps](../docs/results/{field}.svg)\n"


def sample(results: Sequence[Result]) -> str:
    """The beginning of the text that the best of some models has written; empty if none has.

    >>> good, bad = (Result(f"gpt_{x}", [[{"test/bits": x}]], {"test/bits": "lower"}, "of") for x in (1, 2))
    >>> print(sample([bad, good]))
    <BLANKLINE>
    The model of `gpt_1` writes:
    <BLANKLINE>
        of
    <BLANKLINE>
    """
    metric, end = next(iter(results[0].better.items()))
    writers = [made for made in results if made.text]
    if not writers:
        return ""
    best = min(writers, key=lambda made: made.values(metric)[0] * (-1 if end == "higher" else 1))
    return quoted(best.name, best.text)


def text_of(field: str, results: Sequence[Result], folder: Path) -> str:
    """What a model of the field writes."""
    if field not in TEXTS:
        return sample(results)
    file = folder / TEXTS[field] / "samples" / "text.txt"
    return quoted(TEXTS[field], file.read_text("utf-8")) if file.exists() else ""


def quoted(name: str, text: str) -> str:
    """The beginning of the text that the model of a config has written."""
    lines = (f"    {line}".rstrip() for line in text.strip().splitlines()[:SAMPLE_LINES])
    beginning = "\n".join(lines).rstrip()
    return f"\nThe model of `{name}` writes:\n\n{beginning}\n"


def replaced(page: str, title: str, text: str) -> str:
    """The page with the section of a field in place of the one with the same title.

    >>> page = replaced("", "Medicine", "## Medicine\\n\\nold\\n")
    >>> page = replaced(page, "Medicine", "## Medicine\\n\\nnew\\n")
    >>> page.count("## Medicine"), "old" in page.split(), page.count("## ")
    (1, False, 1)
    """
    old = dict(re.findall(r"^## (.+)\n\n((?:(?!## ).*\n?)*)", page, flags=re.MULTILINE))
    old[title] = text.split("\n\n", 1)[1]
    parts = (f"## {name}\n\n{old[name].strip()}\n" for name in FIELDS.values() if name in old)
    introduction = page.partition("\n## ")[0]
    return "\n".join([introduction, *parts])


def write(field: str, results: Sequence[Result], folder: Path) -> str:
    """Writes the section of a field into the page, and returns it."""
    title, seeds = FIELDS[field], len(results[0].runs)
    text = section(title, results) + picture(field, results)
    text += text_of(field, results, folder)
    text += f"\nMeasured with {seeds} seed{'s' * (seeds > 1)}, on a CPU.\n"
    before = PAGE.read_text("utf-8") if PAGE.exists() else ""
    PAGE.write_text(replaced(before, title, text), "utf-8")
    return text


def measure(
    *,
    fields: tuple[str, ...] = (),
    seeds: int = 3,
    one_by_one: bool = False,
    folder: Path = Path("runs/results"),
    tune: bool = False,
) -> None:
    """Train the configs of some fields and write their results into configs/README.md.

    Args:
      fields: how the names of their configs begin; none: all
      seeds: the number of seeds
      one_by_one: train one seed after another, not all in one program; faster for ResNets on a CPU
      folder: of the runs
      tune: first choose the options of the configs that have a grid in benchmarks/convergence/tuning.py
    """
    if unknown := {*fields} - {*FIELDS}:
        raise Refused(f"no field is called {', '.join(unknown)}; write some of {', '.join(FIELDS)}")

    folder = folder / provenance.identify_code()
    for field in fields or FIELDS:
        files = [
            file
            for file in sorted(CONFIGS.glob("*.py"))
            if file.stem.partition("_")[0] == field and file.stem not in LEFT_OUT
        ]
        results = [
            result(file, method, seeds, folder=folder, one_by_one=one_by_one, tune=tune)
            for file in files
            for method in methods_of(file)
        ]
        print(write(field, results, folder), flush=True)


if __name__ == "__main__":
    try:
        bound = command_line.read(measure, sys.argv[1:], program="python -m benchmarks results")
        measure(*bound.args, **bound.kwargs)
    except Refused as error:
        sys.exit(f"benchmarks: {error}")
