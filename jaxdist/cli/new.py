"""jaxdist new: writes a config to start from, with the data, model, loss and metrics of an application."""

from importlib import resources
from pathlib import Path
from typing import Annotated

import tyro

from jaxdist.cli import printing
from jaxdist.cli.types import FILE
from jaxdist.errors import Refused
from jaxdist.storage import paths

TEMPLATES = resources.files("jaxdist.cli") / "templates"
FIELDS = tuple(
    sorted(
        file.name.removesuffix(".py")
        for file in TEMPLATES.iterdir()
        if file.name.endswith(".py") and file.name != "__init__.py"
    )
)


def run(
    name: Annotated[Path, FILE],
    /,
    *,
    field: Annotated[str, tyro.conf.arg(name="from", metavar="|".join(FIELDS))] = "vision",
) -> None:
    """Create a config from a template; it trains without changes.

    Args:
      name: the file to create, for example mine or mine.py
      field: the template whose task is closest to yours
    """
    if field not in FIELDS:
        raise Refused(f"--from {field}: expected a template; write one of {', '.join(FIELDS)}")
    file = name if name.suffix == ".py" else name.with_name(f"{name.name}.py")
    paths.check_writable(file.parent)
    template = (TEMPLATES / f"{field}.py").read_text("utf-8")
    try:
        with file.open("x", encoding="utf-8") as new:
            new.write(template.replace(f"{field}.py", str(file)))
    except FileExistsError:
        raise Refused(f"{file} exists and was not changed; choose another name") from None
    except OSError as error:
        raise Refused(f"{file}: {error.strerror}; choose another name") from None
    printing.row("written", file)
    printing.row("to train it", f"jaxdist train {file}")
