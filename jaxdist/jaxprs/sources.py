"""Names the line of the user's code that an equation, or an error, comes from."""

import linecache
import os
import sysconfig
import traceback
from collections.abc import Iterable
from typing import NamedTuple

from jaxdist.jaxprs import JaxprEqn
from jaxdist.jaxprs.questions import JAX_FOLDER, OWN_FOLDER

LIBRARY_FOLDERS = (OWN_FOLDER, sysconfig.get_path("stdlib"))
ENGINE_FOLDER = f"{OWN_FOLDER}execution"
PATCHES_FOLDER = os.path.join(ENGINE_FOLDER, "sharding")  # It wraps functions that a loss calls.


class Frame(NamedTuple):
    """A line of code that was running."""

    file: str
    line: int
    function: str


def list_frames(equation: JaxprEqn) -> list[Frame]:
    """The calls that have led to an equation, the innermost first."""
    stack = equation.source_info.traceback
    return [Frame(x.file_name, x.line_num, x.function_name) for x in stack.frames] if stack else []


def comes_from_jax(equation: JaxprEqn, *functions: str) -> bool:
    """Whether one of these functions of JAX has made an equation, with no other code in between."""
    for frame in list_frames(equation):
        if not frame.file.startswith(JAX_FOLDER):
            break
        if frame.function in functions:
            return True
    return False


def describe_source(equation: JaxprEqn) -> str:
    """A text such as " at FILE:LINE `CODE`", with a line of the user rather than a library's."""
    return _describe_frames(list_frames(equation))


def describe_error_source(error: BaseException) -> str:
    """`describe_source` for the line that has raised an error."""
    frames = reversed(traceback.extract_tb(error.__traceback__))
    return _describe_frames(Frame(x.filename, x.lineno or 0, x.name) for x in frames)


def _describe_frames(stack: Iterable[Frame]) -> str:
    frames = []
    for frame in stack:
        if frame.file.startswith((JAX_FOLDER, PATCHES_FOLDER)):
            continue
        if frame.file.startswith(ENGINE_FOLDER):
            break  # The remaining frames have called the loss.
        frames.append(frame)
    if not frames:
        return ""

    frame = next((x for x in frames if not _is_library(x.file)), frames[0])
    function = "" if frame is frames[0] else f" in {frames[0].function}, called"
    code = linecache.getline(frame.file, frame.line).strip()
    return f"{function} at {frame.file}:{frame.line}" + (f" `{code}`" if code else "")


def _is_library(file_name: str) -> bool:
    is_installed = "site-packages" in file_name or "dist-packages" in file_name
    return is_installed or file_name.startswith(LIBRARY_FOLDERS)
