"""Shows results in a Jupyter notebook. IPython is imported only where it is already running."""

import html
import sys
from typing import Any


class Preformatted(str):
    """A text that a notebook shows with its lines and columns, and not as a quoted string."""

    def _repr_pretty_(self, printer: Any, is_cycle: bool) -> None:
        printer.text(str(self))

    def _repr_html_(self) -> str:
        return f'<pre style="white-space: pre; overflow-x: auto">{html.escape(self)}</pre>'


def is_in_notebook() -> bool:
    """Whether this process is the kernel of a notebook, whose outputs can be replaced."""
    if "ipykernel" not in sys.modules:
        return False
    from rich.console import Console

    return Console().is_jupyter


def display(*values: Any) -> None:
    """Shows some values below the running cell, one after the other."""
    from IPython import display as outputs

    outputs.display(*values)


def display_in_place(formats: dict[str, str], name: str, *, is_new: bool) -> None:
    """Shows an output, or replaces the one with the same name.

    Args:
      formats: the output by its MIME types.
      name: identifies the output among all of this kernel.
      is_new: whether the output is not shown yet.
    """
    from IPython import display as outputs

    outputs.display(formats, raw=True, display_id=name, update=not is_new)
