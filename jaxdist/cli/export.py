"""jaxdist export: writes a trained model as safetensors, as StableHLO, or as a folder with all of it."""

import contextlib
import dataclasses
import json
import math
import os
import re
import tempfile
import warnings
from collections.abc import Callable, Mapping
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple

from jaxdist.cli import printing
from jaxdist.cli.types import FOLDER_OR_URL
from jaxdist.errors import Refused
from jaxdist.storage import loaded_models, paths, privacy_statement, privacy_status
from jaxdist.storage.metric_records import format_metric
from jaxdist.utils.result_warnings import warn

if TYPE_CHECKING:
    import numpy as np

    from jaxdist.run.export.exported_model import Model
    from jaxdist.run.restore.restored import RestoredRun

WEIGHTS, PROGRAM = ".safetensors", ".stablehlo"
# Other formats of models, and misspellings of ours. Any other ending belongs to the name of a folder.
OTHER_FILES = (
    r"(?i)\.(np[yz]|pth?|bin|ckpt|pkl|pickle|h5|keras|onnx|gguf|tflite|pb|msgpack|json|zip|tar|gz"
    r"|mlir|saf\w*ten\w*|\w*hlo)"
)


class Serving(NamedTuple):
    """The options of `run` for the folder of a language model."""

    transformers: bool
    adapter: bool
    bfloat16: bool
    shard_bytes: float | None

    @property
    def flags(self) -> str:
        """Those that the user has given."""
        return " ".join(f"--{name.replace('_', '-')}" for name, x in self._asdict().items() if x)


def run(
    run_folder: Annotated[Path | None, FOLDER_OR_URL] = None,
    /,
    *,
    to: Annotated[Path, FOLDER_OR_URL],
    workdir: Annotated[Path | None, FOLDER_OR_URL] = None,
    step: int | Literal["best"] | None = None,
    config: str | None = None,
    int8: bool = False,
    worker: str | None = None,
    transformers: bool = False,
    adapter: bool = False,
    bfloat16: bool = False,
    shard_bytes: float | None = None,
    overwrite: bool = False,
) -> None:
    """Export the model of a run, for use without the program that trained it.

    Args:
      run_folder: the run folder
      to: model.safetensors for the parameters; model.stablehlo for the model as a program; or a folder for
        both and the names of the classes or columns, which jd.load_model reads; transformers opens the folder
        of a language model too
      workdir: the run folder, as an option instead of an argument
      step: the step of the checkpoint, or best (default: the last one of a finished run)
      config: the run's config; needed for a run of an earlier release if the config has changed
      int8: quantize the weights to 8-bit integers, each NAME with a factor NAME.scale, and evaluate the model
        before and after
      worker: the name or number of the worker whose personal parameters are exported (default: their mean)
      transformers: write only the files that transformers needs of a language model, half as many bytes
      adapter: write only the LoRA matrices and the tokenizer of a language model, in PEFT's format
      bfloat16: write a language model or its adapter in bfloat16, without the copy for jd.load_model
      shard_bytes: the largest size of a file of a language model's weights (default: 5e9)
      overwrite: replace the model that the run has started from, unless it is the base model of LoRA
    """
    folder = printing.run_of(run_folder, workdir, "jaxdist export WORKDIR --to model.safetensors")
    serving = Serving(transformers, adapter, bfloat16, shard_bytes)
    _check_target(to, serving, int8=int8)
    if worker is not None and (int8 or config):
        raise Refused("--worker with --int8 or --config: expected one of them")
    from jaxdist.run.export import model_files, model_folder
    from jaxdist.run.export.unfinished_runs import find_final_step
    from jaxdist.run.record.run_folder import read_record
    from jaxdist.run.state.best_checkpoint import resolve_step
    from jaxdist.storage.run_files import FIELDS

    if not _is_file(to) and not (transformers or adapter or bfloat16):
        model_folder.check_folder(to)
    record = read_record(folder, near=config)
    step = find_final_step(folder) if step is None else resolve_step(folder, step)
    if record.get(FIELDS, {}).get("privacy") and not privacy_status.read(folder):
        warn(
            f"{folder / privacy_status.STATUS_FILE} is missing, so the export has no privacy statement"
        )
    _check_base(record, to)
    if not overwrite:
        _check_not_initial_model(record, to)
    if config is None and not int8 and (worker is not None or model_files.has_model(folder)):
        steps = record["steps"]
        _export(_load(folder, to, serving, step=step, worker=worker), to, serving, steps=steps)
        return
    _export_by_config(folder, to, serving, step=step, config=config, int8=int8)


def _is_file(to: Path) -> bool:
    return to.suffix in (WEIGHTS, PROGRAM)


def _check_target(to: Path, serving: Serving, *, int8: bool) -> None:
    """Rejects options that do not fit the kind of export."""
    is_other_file = not _is_file(to) and (re.fullmatch(OTHER_FILES, to.suffix) or paths.exists(to))
    if is_other_file and not paths.is_folder(to):
        raise Refused(
            f"--to {to}: expected a file name that ends in {WEIGHTS}, for the parameters, or in {PROGRAM}, "
            f"for the program, or a folder; write --to model{WEIGHTS}"
        )
    settings = to.parent / "config.json"
    if to.suffix == WEIGHTS and paths.exists(settings) and b'"model_type"' in paths.read(settings):
        raise Refused(
            f"--to {to}: its folder has a model of transformers, which would take this file for its "
            "weights; choose another folder"
        )
    if int8 and not _is_file(to):
        raise Refused(f"--to {to} --int8: expected a file; write --to model{WEIGHTS}")
    if serving.flags and _is_file(to):
        raise Refused(f"--to {to} {serving.flags}: expected a folder; write --to tuned")
    if serving.shard_bytes is not None and not 1 <= serving.shard_bytes < float("inf"):
        raise Refused(
            f"--shard-bytes {serving.shard_bytes:g}: expected a positive size, such as 2e9"
        )
    if serving.adapter and (serving.transformers or serving.shard_bytes):
        raise Refused(
            f"{serving.flags}: expected an adapter or a whole model; write only --adapter"
        )


def _check_base(record: Mapping[str, Any], to: Path) -> None:
    """Protects the base model of LoRA by the run's options, because earlier releases stored no other name."""
    options = record["keywords"]
    if options.get("lora") and isinstance(options.get("model"), str):
        from jaxdist.models.pretrained import base_models

        base_models.check_target({"base_model": options["model"]}, to)


def _check_not_initial_model(record: Mapping[str, Any], to: Path) -> None:
    """Protects the models that were loaded before a run began, and a file that one of its options names."""
    options = record["keywords"]
    names = []
    if _is_file(to):
        names = list(options.values())
    elif loaded_models.FIELD not in record:  # Earlier releases recorded only the options.
        names = [options.get(name) for name in ("model", "adapter", "head_for")]
    digests = [
        loaded_models.digest_folder(Path(name))
        for name in names
        if isinstance(name, str) and os.path.exists(name)
    ]
    digests += record.get(loaded_models.FIELD, ())
    if not paths.exists(to):
        return
    if loaded_models.digest_folder(to) in digests or _has_initial_weights(record, to):
        raise Refused(
            f"--to {to} has the model that this run has started from: choose another place, or write "
            "--overwrite to replace it"
        )


def _has_initial_weights(record: Mapping[str, Any], file: Path) -> bool:
    """Whether a local file has the initial parameters of a run, which a script may have read by itself."""
    initial = record.get("fingerprint", {}).get("parameters")
    if file.suffix != WEIGHTS or paths.is_remote(file) or not isinstance(initial, list):
        return False
    try:
        from safetensors import SafetensorError, safe_open
    except ImportError:  # The export itself says what to install.
        return False
    from jaxdist.run.identity.fingerprinting import project_arrays

    try:
        with safe_open(file, "np") as weights:
            norm = project_arrays(map(weights.get_tensor, weights.keys()))[0]
    except OSError, SafetensorError:
        return False
    return math.isclose(norm, initial[0], rel_tol=1e-12)


def _is_served(metadata: Mapping[str, Any], names: Any, to: Path, serving: Serving) -> bool:
    """Whether the export is the folder of a language model; rejects options that the model does not allow."""
    from jaxdist.models import pretrained
    from jaxdist.models.pretrained import base_models, folder_writing

    if _is_file(to) or not pretrained.is_described(metadata):
        if serving.flags:
            raise Refused(
                f"{serving.flags}: the run has trained no pretrained GPT-2 and no Llama; write only --to {to}"
            )
        return False
    if serving.adapter and not any(name[0] == "lora" for name in names):
        raise Refused(
            "--adapter: the run has trained all weights, without LoRA; write --transformers"
        )
    folder_writing.check_folder(to, is_adapter=serving.adapter)
    if paths.exists(to / "config.json") and b'"model_type"' not in paths.read(to / "config.json"):
        raise Refused(
            f"--to {to} would replace a config.json that belongs to no model; choose another folder"
        )
    base_models.check_target(metadata, to)
    return True


def _load(folder: Path, to: Path, serving: Serving, *, step: Any, worker: str | None) -> "Model":
    """The model of a run. A language model is unpacked onto the disk of the export, and not into memory."""
    from jaxdist.models import pretrained
    from jaxdist.run.export import loading, model_files, unpacking

    about = {}
    with contextlib.suppress(FileNotFoundError, ValueError):  # `read_model` explains these
        about = model_files.read_about(folder / model_files.FOLDER)
    if about:
        _is_served(about["metadata"], about["parameters"], to, serving)
    if not pretrained.is_described(about.get("metadata", {})):
        return loading.read_model(folder, step, worker)
    if worker is not None or to.suffix == PROGRAM:
        printing.row(
            "memory",
            f"{PROGRAM if worker is None else '--worker'} holds the whole model at least twice",
        )
        return loading.read_model(folder, step, worker)
    scratch = None if paths.is_remote(to) else next(x for x in (to, *to.parents) if x.is_dir())
    with paths.explain_os_errors(
        scratch or Path(tempfile.gettempdir()), "a temporary copy of the model"
    ):
        without = "base" if serving.adapter else ""
        return unpacking.unpack_model(folder, step, scratch=scratch, without=without)


def _export_by_config(
    folder: Path, to: Path, serving: Serving, *, step: int | None, config: str | None, int8: bool
) -> None:
    """Exports a model by running its config to restore the checkpoint."""
    from jaxdist.run.config import config_file
    from jaxdist.run.export import int8_weights, model_files, stablehlo_export
    from jaxdist.run.restore import restored

    recorded = config_file.read_recorded(folder, config=config, log=print)
    is_checked = int8 or model_files.has_model(folder)
    if is_checked and (reason := restored.describe_other_data(folder, recorded)):
        raise Refused(
            f"{reason}, so the config may encode the inputs of the model differently: leave out "
            "--config and --int8, which exports the stored model"
        )

    printing.row(
        "memory", "an export by the config holds the whole checkpoint, and the model twice"
    )
    saved = restored.restore(folder, recorded, step=step, log=print)
    made, readout = saved.experiment, saved.trainer.programs.readout(saved.state)
    axes = saved.trainer.spec.axes.names
    model = stablehlo_export.make_model(
        made.task, readout, step=saved.step, method=made.algorithm.name, axes=axes
    )
    model = dataclasses.replace(model, privacy=privacy_status.read_statement(folder))
    if not int8:
        _export(model, to, serving, steps=made.steps)
        return
    params = int8_weights.to_int8(readout)
    if to.suffix == WEIGHTS:
        values, scales = int8_weights.split_scales(params)
        with_scales = {f"{name}.scale": x for name, x in named(scales).items()}
        size = write_weights(to, {**named(values), **with_scales}, _about(model))
    else:
        size = _write_program(
            to, program(made.task.predict, made.task.example, params, axes), model.privacy
        )
    _report(model, to, size, steps=made.steps)
    for name, (exact, rounded) in _metrics_with_int8(saved).items():
        printing.row(name, f"{format_metric(exact)}, and {format_metric(rounded)} as int8")


def _export(model: "Model", to: Path, serving: Serving, *, steps: int) -> None:
    from jaxdist.run.export import model_folder

    is_served = _is_served(model.metadata, model.names, to, serving)
    if not _is_file(to):
        _tell_of_earlier_weights(to, is_served=is_served)
    if is_served:
        with paths.explain_os_errors(to.parent, to.name):
            _for_servers(model, to, serving)
        size = sum(paths.size(x) for x, is_folder in paths.entries(to).items() if not is_folder())
    elif not _is_file(to):
        size = _for_load_model(model, to, is_served=False)
    elif to.suffix == PROGRAM:
        size = _write_program(to, model.bound_program(), model.privacy)
    else:
        model_folder.check_dtypes(model)
        size = write_weights(to, named(model.params), _about(model))
    _report(model, to, size, steps=steps)


def _tell_of_earlier_weights(to: Path, *, is_served: bool) -> None:
    from jaxdist.models.pretrained.folder_writing import WEIGHT_FILE

    names = (x.name for x in (paths.children(to) if paths.exists(to) else ()))
    if earlier := sorted(x for x in names if re.fullmatch(f"(adapter_)?{WEIGHT_FILE}", x)):
        fate = "is replaced" if is_served else "stays beside this one"
        printing.row("earlier model", f"that of {to / earlier[0]} {fate}")


def _for_servers(model: "Model", to: Path, serving: Serving) -> None:
    """Writes a language model or its adapter, with the tokenizer and the chat template."""
    from jaxdist.models.pretrained import folder_writing, saving
    from jaxdist.run.export import model_folder

    if remark := model.metadata.get("tokenizer_remark"):
        printing.row("tokenizer", remark)
    dtype = "bfloat16" if serving.bfloat16 else "float32"
    if serving.adapter:
        saving.save_adapter(to, model, dtype=dtype)
        unknown = "unknown; write PeftModel.from_pretrained(base, folder)"
        base = model.metadata.get("base_model", unknown)
        is_relative = Path(base).is_dir() and not Path(base).is_absolute()
        printing.row(
            "base model", base + ", which PEFT looks for in its working directory" * is_relative
        )
        if frozen := model.metadata.get("frozen_dtype"):
            printing.row(
                "trained on", f"base weights that were rounded to {frozen}; load them in that dtype"
            )
        return
    if (frozen := model.metadata.get("frozen_dtype", dtype)) != dtype:
        printing.row("base weights", f"rounded to {frozen}, as in the training")
    shard_bytes = int(serving.shard_bytes or saving.SHARD_BYTES)
    with warnings.catch_warnings():  # The next lines remove or replace that copy.
        warnings.filterwarnings("ignore", folder_writing.OLD_COPY)
        saving.save_pretrained(to, model, dtype=dtype, shard_bytes=shard_bytes)
    if serving.transformers or serving.bfloat16:
        model_folder.remove_model(to)
    else:
        _for_load_model(model, to, is_served=True)


def _for_load_model(model: "Model", to: Path, *, is_served: bool) -> int:
    from jaxdist.run.export import model_folder, portable_programs

    if not portable_programs.is_readable(model.program):
        printing.row(
            "cannot predict", "this JAX cannot read its program; repeat jaxdist train to renew it"
        )
    return model_folder.write_model(to, model, is_served=is_served)


def _write_program(to: Path, data: bytes, statement: str) -> int:
    """Writes a program. Its format has no metadata, so a privacy statement gets a file next to it."""
    statement_file = to.parent / f"{to.name}.{privacy_statement.FILE}"
    with (
        paths.explain_os_errors(to.parent, to.name),
        privacy_statement.replace_statement(statement_file, statement),
    ):
        paths.make(to.parent)
        paths.write(to, data)
    return len(data)


def _report(model: "Model", to: Path, size: int, *, steps: int) -> None:
    printing.row("step", f"{model.step} of {steps}")
    printing.row("parameters", f"{sum(x.size for x in model.data):,}")
    printing.row("written", f"{to}, {size:,} bytes")
    printing.print_text(model.privacy)


def _about(model: "Model") -> dict[str, str]:
    """The metadata in a file of weights."""
    of_task = {"metadata": json.dumps(model.metadata)} if model.metadata else {}
    if model.privacy:
        of_task["privacy"] = model.privacy
    version = metadata.version("jaxdist")
    return {"step": str(model.step), "method": model.method, "jaxdist": version, **of_task}


def named(params: Any) -> "dict[str, np.ndarray]":
    """The leaves of a pytree by name, as in `flax.traverse_util.flatten_dict(params, sep="/")`.

    In pytrees other than dicts, names consist of positions and fields. A single array is named `params`. Flax
    boxes, such as `nnx.Param` and `nn.Partitioned`, do not appear in the names, so the names match those
    after `nn.unbox` or `nnx.to_pure_dict`.

    Raises:
      Refused: two leaves have the same name, because a key contains "/" or is a number.

    >>> import jax.numpy as jnp
    >>> {name: x.shape for name, x in named({"Dense_0": {"bias": jnp.zeros(2)}}).items()}
    {'Dense_0/bias': (2,)}
    """
    import jax
    import numpy as np

    from jaxdist.run.export.parameter_names import flatten_without_keys, list_names

    leaves, places = {}, {}
    flat = flatten_without_keys(params)
    for (path, x), parts in zip(flat, list_names(flat), strict=True):
        name = "/".join(map(str, parts)) or "params"
        place = f"params{jax.tree_util.keystr(path)}"
        if name in leaves:
            raise Refused(
                f"{places[name]} and {place} would both be named {name!r}: expected different names; rename "
                'one in the model, to a key without "/"'
            )
        # The format needs C order. np.ascontiguousarray would turn a scalar into an array of one axis.
        leaves[name], places[name] = np.asarray(x, order="C"), place
    return leaves


def write_weights(to: Path, leaves: "Mapping[str, np.ndarray]", about: Mapping[str, str]) -> int:
    """Writes arrays with their dtypes as a safetensors file, deterministically, and returns its size."""
    from jaxdist.storage import tensor_writing, transfers

    tensors = {name: tensor_writing.wrap_array(leaves[name]) for name in sorted(leaves)}
    with paths.explain_os_errors(to.parent, to.name):
        paths.make(to.parent)
        with transfers.replacing(to) as file:
            return tensor_writing.write(file, tensors, about)


def program(
    predict: Callable[[Any, Any], Any] | None, example: Any, params: Any, axes: tuple[str, ...] = ()
) -> bytes:
    """Exports a task's `predict`, with the parameters as constants, in the portable format of `jax.export`.

    `Int8` parameters stay quantized in the file, and are dequantized when the program runs. `axes` are the
    mesh axes over which a worker is sharded.

    Raises:
      Refused: the task has no `predict` or no `example`.
    """
    import jax

    from jaxdist.execution.loss.model_calls import on_split_model
    from jaxdist.execution.sharding.worker_axes import WorkerAxes
    from jaxdist.run.export import int8_weights
    from jaxdist.run.export.stablehlo_export import export_polymorphic

    if predict is None or example is None:
        raise Refused(
            f"the task has no {'predict' if predict is None else 'example'}, which {PROGRAM} needs; write "
            "jd.tasks.Task(..., predict=lambda params, inputs: model.apply(params, inputs), "
            "example=inputs[:1]), or --to model.safetensors"
        )
    # This removes the shardings, because the program is for one device.
    constants = jax.device_get(params)

    def model(x: Any) -> Any:
        return on_split_model(predict, WorkerAxes(axes))(int8_weights.from_int8(constants), x)

    return export_polymorphic(model, example)


def _metrics_with_int8(saved: "RestoredRun") -> dict[str, tuple[float, float]]:
    """The metrics of all evaluations, with the parameters as they are and as int8."""
    from jaxdist.run.evaluation.evaluate import evaluator_of
    from jaxdist.run.export.int8_weights import from_int8, to_int8
    from jaxdist.storage.metric_records import metric_names

    made = saved.experiment
    trainer = saved.trainer

    def narrow(state: Any) -> Any:
        return from_int8(to_int8(trainer.programs.readout(state)))

    numbers = []
    for readout in (trainer.programs.readout, narrow):
        changed = dataclasses.replace(trainer, programs=trainer.programs._replace(readout=readout))
        numbers.append(evaluator_of(made, changed).measure(saved.state, [*made.task.evaluations]))
    exact, rounded = numbers
    return {name: (exact[name], rounded[name]) for name in metric_names(numbers)}
