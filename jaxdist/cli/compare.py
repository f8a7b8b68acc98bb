"""jaxdist compare: compares runs in a table, a plot and a page."""

import sys
from pathlib import Path
from typing import Annotated

from tyro.conf import UseAppendAction, arg

from jaxdist.cli import printing
from jaxdist.cli.types import FILE, FOLDERS_OR_URLS, LOCAL_FOLDER
from jaxdist.storage import home
from jaxdist.utils import terminal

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
    panels: Annotated[Several, arg(metavar="OPTION,...")] = (),
    xlim: Annotated[Several, arg(metavar="[AXIS=]LOW,HIGH")] = (),
    ylim: Annotated[Several, arg(metavar="[METRIC=]LOW,HIGH")] = (),
    xscale: Annotated[Several, arg(metavar="[AXIS=]SCALE")] = (),
    yscale: Annotated[Several, arg(metavar="[METRIC=]SCALE")] = (),
    math: bool = False,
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
      against: the x axes: steps, bytes, seconds, simulated or network; or an option such as learning_rate,
        for the last value of each metric (default with --to: steps)
      name: rename a value, an option or a metric in figures and tables, for example gossip=Ours
      width: the width of a figure in inches (default: 3.25 for one plot in a row, 6.75 for several)
      panels: draw a plot for each value of an option, for example topology
      xlim: the limits of the x axes, or of one of them, for example 0,500 or bytes=1e6,1e9
      ylim: the limits of the y axes, or of one metric, for example 0.9,1 or loss=,2
      xscale: the scale of the x axes, or of one of them: linear, log or symlog (default: by the data)
      yscale: the scale of the y axes, or of one metric, for example loss=log (default: by the data)
      math: show $...$ in a --name as a formula, in figures and in LaTeX tables
    """
    from jaxdist.run.reports.compared_runs import write_files
    from jaxdist.run.reports.request import Request, check_request
    from jaxdist.run.sweeps import compare

    request = Request(
        target=target,
        network=network,
        step_seconds=step_seconds,
        output=output,
        to=[*map(home.expand_home, to)],
        metric=metric,
        against=against,
        name=name,
        width=width,
        panels=panels,
        xlim=xlim,
        ylim=ylim,
        xscale=xscale,
        yscale=yscale,
        math=math,
    )
    check_request(request)
    folders = compare.find_folders(runs, workdir or Path())
    if len(folders) < 2 and {*folders} <= {*runs}:
        printing.refuse(
            "jaxdist compare needs two different runs: run jaxdist compare runs/a runs/b"
        )
    if not compare.train_configs(folders, lambda line: terminal.print_line(line, sys.stdout)):
        printing.row("to continue", "run the same command again")
        return

    compared = compare.compare_folders(folders, runs, request, _note)
    written = write_files(compared, workdir or (output.parent if output else Path()), _note)
    print(compared)
    for line in compared.notes:
        _note(line)
    printing.row("written", ", ".join(map(str, written)))


def _note(line: str) -> None:
    terminal.print_line(terminal.printable(f"jaxdist: {line}"), sys.stderr)
