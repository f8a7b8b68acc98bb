"""jaxdist compare: compares runs in a table, a plot and a page."""

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from tyro.conf import UseAppendAction, arg

from jaxdist import terminal
from jaxdist.cli import printing
from jaxdist.cli.types import FILE, FOLDERS_OR_URLS, LOCAL_FOLDER
from jaxdist.errors import Refused
from jaxdist.lifecycle import goodput
from jaxdist.storage import default_files, home, paths

if TYPE_CHECKING:
    from jaxdist.run.reports.comparison import Run
    from jaxdist.run.reports.network_time import Link
    from jaxdist.storage.metric_records import Target

Several = UseAppendAction[tuple[str, ...]]


def run(
    runs: Annotated[tuple[Path, ...], FOLDERS_OR_URLS],
    /,
    *,
    target: str | None = None,
    network: str | None = None,
    step_seconds: float = 0.0,
    output: Annotated[Path | None, FILE] = None,
    workdir: Annotated[Path | None, LOCAL_FOLDER] = None,
    to: Annotated[Several, arg(metavar="FILE")] = (),
    metric: Annotated[Several, arg(metavar="METRIC,...")] = (),
    against: Annotated[Several, arg(metavar="AXIS,...")] = (),
    name: Annotated[Several, arg(metavar="OLD=NEW")] = (),
    width: float | None = None,
) -> None:
    """Compare runs in a table, a plot and an HTML page.

    Runs that differ only in their seed are drawn as one line, their mean, with a band of one standard
    deviation.

    Args:
      runs: folders of runs or sweeps, or configs; a config is trained first, in WORKDIR/runs/CONFIG
      target: sort the runs by the steps until a metric reaches a value, for example test/accuracy=0.95
      network: add an axis with the seconds on a network from jd.network.PRESETS, for example ethernet_1g
      step_seconds: the compute time of a worker in one step, for the axis of --network
      output: the file for the plot of all metrics (default: comparison.png in the workdir; none with --to)
      workdir: the folder for report.html, report.csv and report.md (default: the folder of --output, or the
        current one)
      to: write a figure (.pdf, .svg, .png) or a table (.tex, .csv, .md) for a paper
      metric: the metrics to show, for example test/accuracy,loss (default with --to: the first one)
      against: the x axes: steps, bytes, seconds, simulated or network (default with --to: steps)
      name: rename a value in legends and tables, for example gossip=Ours
      width: the width of a figure in inches (default: 3.25 for one axis, 6.75 for several)
    """
    from jaxdist.run.reports import (
        code_versions,
        comparison,
        figures,
        network_time,
        page,
        paper,
        ranking,
        seeds,
    )
    from jaxdist.run.reports.short_names import short_names
    from jaxdist.storage import metric_records

    link = network_time.link(network, step_seconds)
    goal = metric_records.read_target("--target", target) if target else None
    files, costs = [*map(home.expanded, to)], paper.read_costs(against, link)
    folder = workdir or (output.parent if output else Path())
    plot = _plot(output) if output else None if files else folder / "comparison.png"
    paper.check_request(files, width)
    if (compared := _read(runs, workdir or Path(), goal, link)) is None:
        printing.row("to continue", "run the same command again")
        return
    groups = seeds.grouped(compared)
    goal = ranking.target(target, groups) if target else None
    metrics, names = paper.read_metrics(metric, groups, goal), short_names(groups, name)
    paper.check_costs(costs, groups)
    chosen = paper.Paper(groups, names, metrics, costs or {"step": "steps"}, goal, width)
    contents = {file: paper.content(chosen, file.suffix) for file in files}
    if plot:
        all_metrics, all_costs = figures.overview(groups)
        whole = chosen._replace(
            metrics=metrics if metric else all_metrics, costs=costs or all_costs
        )
        if not metric and len(all_metrics) > figures.MOST:
            _note(f"{plot} has at most {figures.MOST} metrics; for others write --metric")
        contents[plot] = paper.content(whole, plot.suffix)
    for place in {folder, *(file.parent for file in contents)}:
        paths.check_writable(place)
    for report, text in page.texts(compared, target=target, link=link).items():
        # A folder's name may have bytes that are not UTF-8.
        contents.setdefault(folder / report, text.encode("utf-8", "replace"))
    named = [file for file in contents if file in files or (output and file == plot)]
    for file in named:
        paths.replace(file, contents.pop(file))
    written = [*named, *(default_files.write(*item) for item in contents.items())]
    is_chosen = files or metric or against
    print(
        ranking.as_plain_text(chosen.table, names.texts)
        if is_chosen
        else comparison.table(compared)
    )
    records = {path: run.record for path, run in compared.items()}
    for line in (*code_versions.notes(records), *(paper.caveats(chosen) if is_chosen else ())):
        _note(line)
    printing.row("written", ", ".join(map(str, written)))


def _plot(output: Path) -> Path:
    """The file of `--output`. A format that matplotlib cannot write is rejected."""
    from matplotlib.backend_bases import FigureCanvasBase

    file = output if output.suffix else output.parent / f"{output.name}.png"
    if file.suffix[1:].lower() not in FigureCanvasBase.get_supported_filetypes():
        raise Refused(
            f"--output {output}: expected an image file; write --output plot.png, or --to table.tex"
        )
    return file


def _note(line: str) -> None:
    terminal.print_line(terminal.printable(f"jaxdist: {line}"), sys.stderr)


def _read(
    runs: Sequence[Path], workdir: Path, goal: "Target | None", link: "Link | None"
) -> "dict[str, Run] | None":
    """Reads the runs that have metrics, by folder, after training any configs. None after Ctrl-C."""
    from jaxdist.run.record import run_folder
    from jaxdist.run.reports import comparison, network_time, sample

    folders = _folders(runs, workdir)
    if len(folders) < 2 and {*folders} <= {*runs}:
        printing.refuse(
            "jaxdist compare needs two different runs: run jaxdist compare runs/a runs/b"
        )
    records = {
        folder: run_folder.read_record(folder) for folder in folders if folders[folder] is None
    }
    if not all(_trained(config, folder) for folder, config in folders.items() if config):
        return None
    compared = {}
    for folder in folders:
        timer = network_time.timer(link) if link else None
        if metrics := sample.read_sample(folder, target=goal, add_fields=timer, log=_note):
            record = records.get(folder) or run_folder.read_record(folder)
            compared[str(folder)] = comparison.Run(metrics, record, goodput.read_goodput(folder))
        elif folder in runs:
            raise Refused(f"{folder} has no metrics yet; run jaxdist train first")
        else:
            _note(f"{folder} has no metrics yet and is left out")
    if not compared:
        raise Refused("none of the runs has metrics yet; run jaxdist train first")
    return compared


def _folders(arguments: Sequence[Path], workdir: Path) -> dict[Path, Path | None]:
    """Expands the arguments to run folders, each mapped to the config to train there, or to None.

    Args:
      arguments: folders of runs or of sweeps, and configs.
      workdir: configs are trained in its folder `runs`.
    """
    from jaxdist.run.record.run_folder import RECORD
    from jaxdist.run.reports.tail_metrics import distinct

    folders: dict[Path, Path | None] = {}
    for path in arguments:
        if path.suffix == ".py" and path.is_file():
            folder = workdir / "runs" / path.stem
            if folders.get(folder) not in (None, path):
                raise Refused(
                    f"{folders[folder]} and {path} would both be trained in {folder}: rename one of them"
                )
            folders[folder] = path
            continue
        inside = [] if paths.exists(path / RECORD) else sorted(paths.children(path))
        inside = [folder for folder in inside if paths.exists(folder / RECORD)]
        for folder in inside or [path]:
            folders.setdefault(folder)
    return {folder: folders[folder] for folder in distinct(folders)}


def _trained(config: Path, folder: Path) -> bool:
    """Trains a config unless it is trained already; False after Ctrl-C."""
    from jaxdist.run.sweeps import sweep

    member = sweep.Member(folder.name, folder.name, ())
    return sweep.run_all(
        str(config),
        (),
        folder.parent,
        [member],
        log=lambda line: terminal.print_line(line, sys.stdout),
    )
