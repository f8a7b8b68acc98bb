"""jaxdist compare: compares runs in a table, a plot and a page."""

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

from jaxdist.cli import printing
from jaxdist.cli.types import FILE, FOLDER_OR_URL, LOCAL_FOLDER
from jaxdist.errors import Refused
from jaxdist.supervise import goodput, terminal


def run(
    runs: tuple[Annotated[Path, FOLDER_OR_URL], ...],
    /,
    *,
    target: str | None = None,
    network: str | None = None,
    step_seconds: float = 0.0,
    output: Annotated[Path | None, FILE] = None,
    workdir: Annotated[Path, LOCAL_FOLDER] = Path(),
) -> None:
    """Compare runs in a table, a plot and a page.

    Args:
      runs: the folders of runs or sweeps, or configs, which are trained first in WORKDIR/runs/CONFIG
      target: sort by the steps until a metric has a value, as test/accuracy=0.95
      network: one more axis: seconds on a network of jd.network.PRESETS, as ethernet_1g
      step_seconds: the time that a worker computes in a step, for that axis
      output: the file of the plot; default comparison.png in the workdir
      workdir: the folder of the plot, report.html, report.csv and report.md
    """
    from jaxdist.run.record import run_folder
    from jaxdist.run.reports import code_versions, comparison, network_time, page, sample
    from jaxdist.storage import metric_lines

    link = network_time.link(network, step_seconds)
    goal = metric_lines.read_target("--target", target) if target else None
    folders = _folders(runs, workdir)
    if len(folders) < 2 and {*folders} <= {*runs}:
        printing.refuse(
            "jaxdist compare needs two different runs: write jaxdist compare runs/a runs/b"
        )
    records = {
        folder: run_folder.read_record(folder) for folder in folders if folders[folder] is None
    }
    for folder, config in folders.items():
        if config and not _trained(config, folder):
            printing.row("to go on", "write the same command again")
            return
    compared = {}

    def note(line: str) -> None:
        terminal.say(terminal.printable(f"jaxdist: {line}"), sys.stderr)

    for folder in folders:
        timer = network_time.timer(link) if link else None
        if metrics := sample.read_sample(folder, target=goal, add_fields=timer, say=note):
            record = records.get(folder) or run_folder.read_record(folder)
            compared[str(folder)] = comparison.Run(metrics, record, goodput.look(folder))
        elif folder in runs:
            raise Refused(f"{folder} has no metrics yet; run jaxdist train first")
        else:
            note(f"{folder} has no metrics yet and is left out")
    if not compared:
        raise Refused("none of the runs has metrics yet; run jaxdist train first")
    file = output or workdir / "comparison.png"
    printing.check_writable(file.parent)
    written = page.write(compared, file.parent, target=target, link=link)
    print(comparison.table(compared))
    for line in code_versions.notes({name: run.record for name, run in compared.items()}):
        note(line)
    comparison.draw(compared, file)
    printing.row("drawn", f"{file}, with {', '.join(report.name for report in written)}")


def _folders(arguments: Sequence[Path], workdir: Path) -> dict[Path, Path | None]:
    """The folders of all runs that are meant, each with its config if it has to be trained first.

    Args:
      arguments: folders of runs or of sweeps, and configs.
      workdir: configs are trained in its folder `runs`.
    """
    from jaxdist.run.record.run_folder import RECORD
    from jaxdist.run.reports.tail_metrics import distinct
    from jaxdist.storage import paths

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
        str(config), (), folder.parent, [member], say=lambda line: terminal.say(line, sys.stdout)
    )
