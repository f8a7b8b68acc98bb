"""The entry point of the command line; every command is a typed function in its own file."""

import contextlib
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib import metadata

from jaxdist.cli import (
    accelerators,
    advise,
    check,
    compare,
    data,
    doctor,
    evaluate,
    export,
    inspect,
    key,
    launch,
    library_logs,
    new,
    plan,
    predict,
    printing,
    status,
    sweep,
    topology,
    train,
    verify,
    watch,
)
from jaxdist.errors import SitesMissing
from jaxdist.processes.lifecycle import protocol, tracebacks
from jaxdist.run.config import command_line, config_module, flag_names, grouped_help
from jaxdist.run.config.repeated_flags import split_flags
from jaxdist.storage import home
from jaxdist.utils import result_warnings, terminal
from jaxdist.utils.annotations import read_signature
from jaxdist.utils.credentials import conceal_text

ABOUT = (
    "Distributed training for JAX: data parallelism, DiLoCo, federated learning and gossip. jaxdist "
    "--version shows the version."
)
# Commands import JAX inside of their functions, so that --help and a mistyped command are fast. Commands with
# a parameter `arguments` take a config, which gets all options that the command does not know.
COMMANDS: Mapping[str, Callable[..., int | None]] = {
    "train": train.run,
    "launch": launch.run,
    "status": status.run,
    "watch": watch.run,
    "eval": evaluate.run,
    "predict": predict.run,
    "export": export.run,
    "compare": compare.run,
    "advise": advise.run,
    "sweep": sweep.run,
    "new": new.run,
    "key": key.run,
    "verify": verify.run,
    "check": check.run,
    "inspect": inspect.run,
    "plan": plan.run,
    "topology": topology.run,
    "data": data.run,
    "doctor": doctor.run,
}
GROUPS = {
    "Prepare": ("new", "check", "data", "doctor"),
    "Train": ("train", "launch", "sweep", "status", "watch"),
    "Use the results": ("eval", "predict", "export", "compare"),
    "Plan before you rent hardware": ("advise", "inspect", "plan", "topology"),
    "Secure the sites": ("key", "verify"),
}
# These pass their options on to library functions, whose errors name them as Python arguments.
FORWARDING = {"eval", "predict", "export", "advise", "plan"}
# These continue when their output loses its reader. The output of any other command is its only purpose.
TRAINING = {"train", "launch", "sweep"}
# The parser would drop all but the last of these flags.
SINGLE_FILES = {"eval": ("file",), "export": ("to",), "predict": ("file", "to")}
# These work during a training, and on one host of a TPU slice. The other commands choose their devices.
ON_CPU = {
    "status",
    "watch",
    "export",
    "compare",
    "new",
    "key",
    "verify",
    "inspect",
    "plan",
    "topology",
    "data",
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs one command.

    Returns:
      The exit code:
        0: done
        1: a value is not finite
        2: an option, config or folder is invalid
        3: all checkpoints are damaged
        70: an unexpected error; its traceback is on stderr, and in the run's folder if there is one
        74: the disk is full or gone
        75: stopped and saved, stuck, or other sites are missing; the same command resumes the run
        130: interrupted
        141: the output was closed, as by `| head`; train, launch and sweep continue instead
    """
    given = sys.argv[1:] if arguments is None else list(arguments)
    accelerators.use_cpu_without_chips()
    terminal.accept_all_text()
    library_logs.install_filters()
    try:
        with (
            config_module.starting_processes(),
            result_warnings.show_as_lines(),
        ):
            return _run(given[0] if given else "", given[1:])
    except KeyboardInterrupt:
        return protocol.INTERRUPTED
    except Exception as error:
        code = printing.exit_code(error)
        if code == protocol.UNREAD:
            return code
        if code in protocol.REFUSED or isinstance(error, SitesMissing):
            return _say(printing.message(error), code)
        if isinstance(error, MemoryError):
            why = f"this host is out of memory ({str(error)[:200] or 'MemoryError'})"
            return _say(f"{why}: use a smaller file, batch or model", protocol.REFUSAL)
        # In a single process, an error of JAX's runtime comes from a host callback, not from a lost process.
        print(
            tracebacks.format_redacted(error),
            end="",
            file=terminal.survived(sys.stderr),
            flush=True,
        )
        return protocol.FAILED
    finally:
        terminal.flush(sys.stdout)


def _run(name: str, words: list[str]) -> int:
    """Parses the words of a command, and calls it."""
    if name == "--version":
        print(f"jaxdist {metadata.version('jaxdist')}")
        return 0
    if name in command_line.HELP:
        print(_format_help())
        raise SystemExit(0)
    if name not in COMMANDS:
        command_line.refuse_command(COMMANDS, name, program="jaxdist")
    if not command_line.HELP.intersection(words):
        home.check_current()
    if name == "launch" and "train" in words and "--" not in words:
        words.insert(words.index("train"), "--")  # the user may omit it
    for single in SINGLE_FILES.get(name, ()):
        if len({tuple(flag.values) for flag in split_flags(words) if flag.name == single}) > 1:
            printing.refuse(f"jaxdist {name} takes one --{single}: run it once for each")
    if name in ON_CPU:
        accelerators.leave_accelerators_alone()
    command = COMMANDS[name]
    of_config = "arguments" in read_signature(command).parameters
    read = command_line.read_with_config if of_config else command_line.read
    bound = read(command, words, program=f"jaxdist {name}")
    with contextlib.ExitStack() as stack:
        if name in FORWARDING:
            stack.enter_context(flag_names.of(command))
        if name in TRAINING:
            stack.enter_context(terminal.outlive_reader())
        return command(*bound.args, **bound.kwargs) or 0


def _format_help() -> str:
    summaries = {name: (x.__doc__ or "").partition("\n")[0] for name, x in COMMANDS.items()}
    groups = {
        title: {f"• {name}": summaries[name] for name in names} for title, names in GROUPS.items()
    }
    return grouped_help.format_groups("jaxdist COMMAND [--help] [OPTIONS]", ABOUT, groups)


def _say(error: str, code: int) -> int:
    line = conceal_text(" ".join(error.split()))
    print(terminal.printable(f"jaxdist: {line}"), file=sys.stderr)
    return code
