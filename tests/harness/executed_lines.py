"""Records which lines of the package a test executes, also in the processes that are forked for it.

`tests/mutations` finds the nearest tests of a line with this. It needs `sys.monitoring`, which
reports a line once and then costs nothing.
"""

import hashlib
import os
import sys
from pathlib import Path
from types import CodeType

PACKAGE = str(Path(__file__).resolve().parents[2] / "jaxdist") + os.sep
TOOL = 4  # Python reserves this identifier for no other tool.
file = None  # where the lines of the current test go
_descriptor = None


def name_file(folder, test):
    return Path(folder, hashlib.sha256(test.encode()).hexdigest()[:20])


def watch_imports():
    """Watches the code of every module of the package that is imported from now on."""
    sys.monitoring.use_tool_id(TOOL, "executed lines")
    sys.monitoring.register_callback(TOOL, sys.monitoring.events.LINE, _write_line)
    sys.addaudithook(_watch_module)


def record_in(path):
    """Appends the lines that are executed from now on to a file; at once, because a process may be killed."""
    global file, _descriptor
    earlier = _descriptor
    file, _descriptor = str(path), os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    if earlier is not None:
        os.close(earlier)
    sys.monitoring.restart_events()


def _watch_module(event, arguments):
    if event == "exec" and getattr(arguments[0], "co_filename", "").startswith(PACKAGE):
        _watch_functions(arguments[0])


def _watch_functions(code):
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            sys.monitoring.set_local_events(TOOL, constant, sys.monitoring.events.LINE)
            _watch_functions(constant)


def _write_line(code, line):
    if _descriptor is not None:
        os.write(_descriptor, f"{code.co_filename.removeprefix(PACKAGE)}:{line}\n".encode())
    return sys.monitoring.DISABLE
