"""Measures the speed of jaxdist: `python -m benchmarks`, or a single benchmark by name.

python -m benchmarks                                  # all but those by request, into docs/benchmarks.md
python -m benchmarks hand_written                     # one, printed
python -m benchmarks hand_written --write             # and written into docs/benchmarks.md
python -m benchmarks hand_written --batches 32        # one row
"""

import importlib
import inspect
import shlex
import subprocess
import sys
from collections.abc import Sequence

from jaxdist import errors
from jaxdist.run import command_line

# The sections of docs/benchmarks.md, in order. Each is a module of this package, whose function `measure`
# returns the text; the parameters of `measure` are the options.
TITLES = {
    "compiled": "Compiled for TPUs and GPUs",
    "processes": "Several processes",
    "host_work": "The work of each host",
    "hand_written": "Beside hand-written JAX",
    "train_loop": "The training loop",
    "checkpoints": "Saving and restoring",
    "huge_pages": "Huge pages",
    "methods": "Every method beside hand-written JAX",
    "frameworks": "Beside other frameworks",
    "growth": "How the cost of a step grows",
    "gpu": "On one GPU",
}
# Left out of `python -m benchmarks`: the first needs compilers and an hour, the next two install other
# frameworks, the last needs a GPU.
BY_REQUEST = ("compiled", "processes", "frameworks", "gpu")


def run(name: str, words: Sequence[str]) -> None:
    """Measures a section and prints it; with `--write` it also goes into docs/benchmarks.md."""
    measure = importlib.import_module(f"benchmarks.{name}").measure  # sets JAX's environment first
    options = [word for word in words if word != "--write"]
    bound = command_line.read(measure, options, program=f"python -m benchmarks {name}")
    from benchmarks import page

    command = shlex.join(["python", "-m", "benchmarks", name, *options])
    section = page.titled(TITLES[name], measure(*bound.args, **bound.kwargs), command=command)
    print(section, flush=True)
    if "--write" in words:
        page.write(section, [*TITLES.values()])


def main() -> int:
    """Runs the benchmark that the command line names, or all."""
    name, *words = sys.argv[1:] or [""]
    if name in TITLES:
        try:
            run(name, words)
        except errors.Refused as error:
            print(f"benchmarks: {error}", file=sys.stderr)
            return 2
        return 0
    if name:
        print(inspect.getdoc(sys.modules[__name__]))
        print("\nbenchmarks:", ", ".join(TITLES))
        return 0 if name in command_line.HELP else 2
    # Each in a process of its own, because the number of simulated devices is fixed at the first use.
    codes = []
    for section in TITLES:
        if section not in BY_REQUEST:
            print(f"measuring {section}", file=sys.stderr, flush=True)
            command = [sys.executable, "-m", "benchmarks", section, "--write"]
            codes.append(subprocess.run(command, check=False).returncode)
    return max(codes)


if __name__ == "__main__":
    sys.exit(main())
