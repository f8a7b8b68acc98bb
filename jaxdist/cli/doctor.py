"""jaxdist doctor: describes a host, runs checks on its devices, and writes a report."""

import tempfile
import textwrap
import traceback
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Annotated

from jaxdist.cli import accelerators, doctor_host, doctor_report, printing
from jaxdist.cli.doctor_report import FAILED, Check
from jaxdist.cli.types import FILE, FOLDER_OR_URL, LOCAL_FOLDER
from jaxdist.errors import NoRoom, Refused

# Hosts may need very different times for a check without collectives.
WAIT_SECONDS = 600.0


def run(
    *,
    workdir: Annotated[Path, LOCAL_FOLDER] = Path(),
    network: bool = False,
    train: bool = False,
    checkpoints: Annotated[Path | None, FOLDER_OR_URL] = None,
    use_accelerators: bool = False,
    speed: bool = False,
    report: Annotated[Path | None, FILE] = None,
) -> int:
    """Show versions, devices, ports, disk space and data sets, and optionally test training on the devices.

    Args:
      workdir: the run folder to check; it does not need to exist yet
      network: also try to connect to storage.googleapis.com, which hosts most data sets
      train: also compare each family of algorithms and the usual layouts with NumPy, save and resume a run,
        compare the attention kernel and a small Llama in bfloat16 and float16 with XLA's attention, and
        measure the bandwidth between the devices; this takes a few minutes, and must run on every host of a
        job
      checkpoints: a folder or URL that all hosts share, in which --train makes a run and removes it (default:
        the temporary folder)
      use_accelerators: open TPUs, and GPUs that are in use, as --train does; on a TPU slice, run the command
        on all hosts
      speed: also time a transformer and a convolutional network on all devices against hand-written JAX, the
        compiler options and the input pipeline; this takes a few minutes, and must run on every host of a job
      report: a file for the results in Markdown, without the names of hosts, users and paths

    Returns:
      The exit code: 1 if a check of --train or --speed has failed.
    """
    if checkpoints and not train:
        printing.refuse("--checkpoints is for the run that --train makes: write --train as well")
    accelerators.choose_devices(use_accelerators=use_accelerators or train or speed)

    examination = Examination(report, folders=[workdir, checkpoints or workdir])
    examination.save("the command ended while it opened the devices")
    for name, value in doctor_host.examine(workdir, network=network):
        examination.add("Host", name, value)
    if not train and not speed:
        examination.finish("no checks were run; write --train --speed")
        return 0

    devices = examination.sections["Host"]["devices"]
    if devices.startswith("none"):
        examination.finish(f"{FAILED}: JAX finds no devices")
        raise Refused(f"there is nothing to train on; JAX reports{devices.removeprefix('none')}")

    examination.save("the command ended while it imported its checks")
    if train:
        from jaxdist.cli import doctor_train

        parent = checkpoints or Path(tempfile.gettempdir())
        examination.run_checks("Correctness", doctor_train.list_checks(parent))
    if speed:
        from jaxdist.cli import doctor_speed

        examination.run_checks("Speed", doctor_speed.list_checks())

    summary = doctor_report.summarize(examination.sections)
    examination.finish(summary)
    if examination.is_first:
        advice = f"Paste {report} into an issue" if report else "For an issue, add --report FILE"
        print(f"\n{summary}. {advice}.")
    return int(summary.startswith(FAILED))


class Examination:
    """Collects results in all processes. The first one prints them, and keeps the report up to date."""

    def __init__(self, report: Path | None, *, folders: list[Path]) -> None:
        from jaxdist.processes import coordinator

        self.sections: dict[str, dict[str, str]] = {}
        self.is_first = coordinator.is_first()
        self._report = report
        of_hosts = coordinator.all_gather_json(
            "doctor names", doctor_report.list_private_names(*folders)
        )
        self._private_names = sorted({name for names in of_hosts for name in names or ()})

    def add(self, title: str, name: str, result: str) -> None:
        """Adds a result to a section."""
        self.sections.setdefault(title, {})[name] = result
        if self.is_first:
            printing.row(name, result)

    def run_checks(self, title: str, checks: Iterable[Check]) -> None:
        """Runs all checks of a section. One fails if it fails in any process."""
        from jaxdist.processes import coordinator

        for name, check in checks:
            self.save(f'the command ended during the check "{name}"')  # A driver may abort it.
            answers = coordinator.all_gather_json("doctor check", _try(check), seconds=WAIT_SECONDS)
            results = [answer or f"{FAILED}: a process has not answered" for answer in answers]
            self.add(title, name, next((x for x in results if x.startswith(FAILED)), results[0]))

    def save(self, summary: str) -> None:
        """Writes the results so far."""
        if self.is_first:
            self._write(self._format(summary))

    def finish(self, summary: str) -> None:
        """Writes the same report on every host, because any host of a slice may have the first process."""
        from jaxdist.processes import coordinator

        self._write(coordinator.broadcast_json("doctor report", self._format(summary)))

    def _format(self, summary: str) -> str:
        return doctor_report.format_markdown(
            self.sections, summary, private_names=self._private_names
        )

    def _write(self, text: str) -> None:
        if self._report is None:
            return
        try:
            self._report.parent.mkdir(parents=True, exist_ok=True)
            self._report.write_text(text, "utf-8", errors="replace")
        except OSError as error:
            raise Refused(
                f"--report {self._report}: {error.strerror}; choose another file"
            ) from None


def _try(check: Callable[[], str]) -> str:
    """Runs a check, and turns an exception into a failed result. Unexpected errors print a traceback."""
    try:
        return check()
    except Exception as error:
        if not isinstance(error, Refused | NoRoom):
            traceback.print_exc()
        # Half of a private name would not be recognized, so only whole words are left out.
        message = textwrap.shorten(str(error), 400, break_on_hyphens=False)
        return f"{FAILED}: {type(error).__name__}: {message}"
