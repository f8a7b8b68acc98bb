"""Names the files of a stored model, and reads its description.

A run writes at each start into model/ of its folder:

    model.json          how the parameters follow from a checkpoint, their names, and `Task.metadata`
    predict.stablehlo   a program from parameters and inputs to the model's output
    readout.stablehlo   a program from a checkpoint to the parameters, where `readout_ir` does not suffice
    client.stablehlo    the same for the model of one client, if it has personal parameters

An algorithm with rounds has a second readout and a second client, for the checkpoints that are marked with
`HAS_ALL_STEPS`. model.json describes them in its field "full", and their files begin with full_.

`jaxdist export RUN --to FOLDER` writes the parameters themselves, see `model_folder`.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jaxdist import limits
from jaxdist.run.state import saved_state
from jaxdist.storage import paths

FOLDER = saved_state.MODEL
ABOUT = "model.json"
PREDICT = "predict.stablehlo"
READOUT = "readout.stablehlo"
CLIENT_READOUT = "client.stablehlo"
FULL = "full"
PARAMS = "params.safetensors"
# The name of `PARAMS` next to a language model, because servers take every *.safetensors for its weights.
SERVED_PARAMS = "params.jaxdist"


def read_about(source: Path) -> dict[str, Any]:
    """Reads the `model.json` in a folder."""
    limits.check(limits.SMALL_FILE_BYTES, paths.size(source / ABOUT), source / ABOUT)
    return limits.parsed_json(paths.read(source / ABOUT), source / ABOUT)


def locate_file(source: Path, name: str, about: Mapping[str, Any]) -> Path:
    """The file of an exported program. A restarted run writes new files next to the earlier ones."""
    return source / f"{about.get('prefix', '')}{name}"


def locate_readout(source: Path, name: str, about: Mapping[str, Any]) -> Path:
    """The file of `READOUT` or `CLIENT_READOUT`, for a description that may be that of `select_full`."""
    return locate_file(source, about.get("variant", "") + name, about)


def select_full(about: Mapping[str, Any]) -> Mapping[str, Any]:
    """The description whose readouts have the steps of an open round."""
    return {**about, **about.get(FULL, {})}


def has_model(folder: Path) -> bool:
    """Whether a run has what `load_model` needs; runs of earlier releases do not."""
    return paths.exists(folder / FOLDER / ABOUT)
