"""The section of the HTML report that shows each task's `Task.report` on its trained model."""

import base64
import html
from collections.abc import Mapping

from jaxdist.storage import paths
from jaxdist.storage.run_files import QUALITY

MOST = 8  # The most images in a page.


def section(folders: Mapping[int, tuple[str, str]]) -> str:
    """A heading, plots and texts; empty if no run has any.

    Args:
      folders: by the number of a group, its name and the folder of its first run.
    """
    parts = []
    for i, (name, folder) in [*folders.items()][:MOST]:
        try:
            picture, text = (
                paths.read(paths.folder(folder) / QUALITY / x) for x in ("picture.png", "text.txt")
            )
        except OSError:
            continue
        source = f"data:image/png;base64,{base64.b64encode(picture).decode()}"
        parts.append(
            f'<div data-run="{i}" class="table"><h3>{html.escape(name)}</h3><img src="{source}" width="100%" '
            f'alt="the text below, drawn"><pre>{html.escape(text.decode(errors="replace"))}</pre></div>'
        )
    return f"<h2>How good the models are</h2>\n{''.join(parts)}" if parts else ""
