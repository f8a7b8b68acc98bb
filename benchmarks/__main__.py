"""Measures the speed of jaxdist: `python -m benchmarks`, or a single benchmark by name.

python -m benchmarks                                  # all but those by request; renews their tables
python -m benchmarks hand_written                     # one, printed
python -m benchmarks hand_written --write             # and written into docs/evidence/benchmarks.md
python -m benchmarks hand_written --batches 32        # one row
"""

import importlib
import inspect
import shlex
import subprocess
import sys
from collections.abc import Sequence

from jaxdist import errors
from jaxdist.run.config import command_line

# Each is a module in the folder of its topic. Its function `measure` returns the results as Markdown, and the
# parameters of that function are the options of the command.
SELF_CONTAINED = (
    *("hand_written", "train_loop", "checkpoints"),
    *("memory", "sharded_memory", "start_up", "short_runs"),
)
# These install other frameworks, train for long, or need compilers, a GPU or root.
BY_REQUEST = (
    *("compiled", "processes", "frameworks", "language_model", "lora", "gpu"),
    *("language_model_ddp", "plain_gpt", "activation_memory", "gpt_profile"),
    *("less_communication", "site_tuning", "four_sites", "lora_sites"),
    *("sites", "site_fine_tuning", "second_compression", "simulated_sites"),
    *("private_sites", "private_step", "torch_loader", "busy_devices", "input_pipeline"),
)
BENCHMARKS = (*SELF_CONTAINED, *BY_REQUEST)


def run(name: str, words: Sequence[str]) -> None:
    """Runs a benchmark and prints its results; `--write` also puts them into docs/evidence/benchmarks.md."""
    measure = importlib.import_module(f"benchmarks.{name}").measure  # sets JAX's environment first
    options = [word for word in words if word != "--write"]
    bound = command_line.read(measure, options, program=f"python -m benchmarks {name}")
    from benchmarks.harness import page, provenance

    if "--write" in words and not page.has_table(name):
        raise errors.Refused(f"{page.PAGE.name} has no table of {name}; leave out --write")

    commit = provenance.describe_commit()
    command = shlex.join(["python", "-m", "benchmarks", name, *options])
    results = page.signed(measure(*bound.args, **bound.kwargs), command=command, commit=commit)
    print(results, flush=True)
    if "--write" in words:
        page.write(name, results)


def main() -> int:
    """Runs the benchmark that the command line names, or all."""
    name, *words = sys.argv[1:] or [""]
    if name in BENCHMARKS:
        try:
            run(name, words)
        except errors.Refused as error:
            print(f"benchmarks: {error}", file=sys.stderr)
            return 2
        return 0
    if name:
        print(inspect.getdoc(sys.modules[__name__]))
        print("\nbenchmarks:", ", ".join(BENCHMARKS))
        return 0 if name in command_line.HELP else 2
    from benchmarks.harness import page

    # Each in a process of its own, because the number of simulated devices is fixed at the first use.
    codes = []
    for section in SELF_CONTAINED:
        print(f"measuring {section}", file=sys.stderr, flush=True)
        command = [sys.executable, "-m", "benchmarks", section]
        if page.has_table(section):
            command.append("--write")
        codes.append(subprocess.run(command, check=False).returncode)
    return max(codes)


if __name__ == "__main__":
    sys.exit(main())
