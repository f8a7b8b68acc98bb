"""The page of exit codes."""

from docstrings import table

from jaxdist.processes.lifecycle import protocol

# By code: its meaning, and whether a supervisor restarts the run after it.
CODES: dict[int, tuple[str, str]] = {
    0: ("The command finished.", "No."),
    protocol.NOT_FINITE: (
        "A loss, gradient or parameter is NaN or infinite, or the loss has ended far above its start. "
        "Python itself also exits with 1 after an error that jaxdist could not handle.",
        "`jaxdist launch` restarts only if the code came from Python. The job scripts of `--on` cannot "
        "always tell the two cases apart.",
    ),
    protocol.REFUSAL: (
        "An option, config or folder is invalid (`jd.Refused`), or a device ran out of memory.",
        "No.",
    ),
    protocol.NOTHING_INTACT: ("There are checkpoints, but none of them is intact.", "No."),
    protocol.FAILED: (
        "Any other error. The newest twenty tracebacks are in `errors/` in the run folder.",
        "Yes, until the error occurs twice at the same step. The job scripts of `--on` restart up to "
        "`--max-restarts` times.",
    ),
    protocol.NO_ROOM: (
        "The disk is full or unavailable, or another run is using the folder.",
        "No.",
    ),
    protocol.RESTART: (
        "The run was stopped and saved before its end, a site has waited in vain for others, a process was "
        "stuck or frozen, or the JAX runtime failed. The same command resumes the run.",
        "Yes, except that `jaxdist launch` does not restart a run that was asked to stop.",
    ),
    protocol.INTERRUPTED: ("A second Ctrl-C ended the run without saving it.", "No."),
    protocol.UNREAD: ("The standard output was closed, for example by `| head`.", "-"),
}
SIGNAL = ("Signal n ended the process.", "Yes, unless `jaxdist launch` itself received the signal.")


def page() -> str:
    """The text of exit_codes.md."""
    rows = [[str(code), *texts] for code, texts in CODES.items()] + [["128 + n", *SIGNAL]]
    return f"""# Exit codes

All commands use the same exit codes. `jaxdist launch` and the job scripts that `jaxdist launch --on` prints
use them to decide whether to restart a run from its newest checkpoint.

{table(["code", "meaning", "is the run restarted?"], rows)}
"""
