"""jaxdist data: prepares data sets of TFDS, or lists the prepared ones."""

from pathlib import Path
from typing import Annotated, Literal

import tyro

from jaxdist.cli import printing
from jaxdist.cli.types import FOLDER_OR_URL


def run(
    action: Literal["prepare", "list"],
    name: str | None = None,
    /,
    *,
    data_dir: Annotated[Path | None, FOLDER_OR_URL, tyro.conf.arg(aliases=("--workdir",))] = None,
) -> None:
    """Prepare a data set of TensorFlow Datasets (TFDS), or list the prepared ones.

    Args:
      action: prepare downloads a data set and writes it as array_record; list shows the prepared data sets
      name: the data set to prepare, for example mnist; digits needs no network
      data_dir: the folder of all data sets (default: TFDS_DATA_DIR, or ~/tensorflow_datasets)
    """
    from jaxdist.data import preparing, tfds

    if action == "prepare" and name is None:
        printing.refuse("expected the name of a data set: run jaxdist data prepare digits")
    if action == "list" and name is not None:
        printing.refuse(f"expected no name after list, got {name!r}: run jaxdist data list")
    if name is not None:
        preparing.prepare(name, data_dir=data_dir)
    folder = tfds.directory(data_dir)
    for prepared in tfds.prepared(folder) or ["nothing is prepared"]:
        print(f"{prepared} in {folder}")
