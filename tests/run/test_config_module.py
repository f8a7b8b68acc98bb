"""A config runs as a program does: in any encoding, beside its own modules, and with processes of its own."""

import importlib
import sys

import pytest
import runs

from jaxdist.errors import Refused
from jaxdist.run.config import config_module

# A batch goes through functions of the config and of a module beside it, in a process that the config starts.
POOLED = (
    runs.SMALL.replace(
        "def experiment(",
        "from .rows import doubled\n\n\ndef same(x):\n    return doubled(x) / 2\n\n\ndef experiment(",
    )
    .replace(
        "            batch = inner.batch(step)\n",
        """            batch = inner.batch(step)
            if step == 0:
                with multiprocessing.get_context(method).Pool(1) as pool:
                    assert (pool.apply(same, [batch["x"]]) == batch["x"]).all()
""",
    )
    .replace("import optax", "import multiprocessing\nimport optax")
    .replace("*, workers", "*, method: str, workers")
)
# A reader of Grain that loads in processes.
READ_BY_GRAIN = """
import dataclasses

import grain
import numpy as np

import jaxdist as jd
from configs import digits_all_reduce


class Source:
    def __len__(self):
        return 512

    def __getitem__(self, index):
        return {"image": np.full((8, 8, 1), index % 16, np.uint8), "label": np.int32(index % 10)}


def experiment(*, workers: int = 2) -> jd.Experiment:
    made = digits_all_reduce.experiment(workers=workers, steps=3)
    rows = grain.MapDataset.source(Source()).repeat().batch(8).to_iter_dataset()
    rows = rows.mp_prefetch(grain.multiprocessing.MultiprocessingOptions(num_workers=1))
    stream = jd.data.from_grain(rows, workers=workers)
    return dataclasses.replace(made, task=made.task._replace(stream=stream))
"""


def written(tmp_path, text):
    """The file of a config, beside a module that it imports."""
    config = tmp_path / "lr0.1" / "c.py"
    config.parent.mkdir(exist_ok=True)
    config.write_text(text)
    (config.parent / "rows.py").write_text("def doubled(x):\n    return 2 * x\n")
    return str(config)


def trained(tmp_path, text, *arguments):
    """The output of a run of this config, in a process of its own."""
    config = written(tmp_path, text)
    process = runs.start("train", config, "--workdir", str(tmp_path / "run"), *arguments)
    code, out, err = runs.ended(process)
    assert code == 0, err
    return out


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    "method",
    ["spawn", *(pytest.param(each, marks=pytest.mark.slow) for each in ("fork", "forkserver"))],
)
def test_a_config_starts_processes_that_run_its_functions(tmp_path, method):
    out = trained(tmp_path, POOLED, "--method", method, "--steps", "2")
    assert "test accuracy" in out


@pytest.mark.processes
@pytest.mark.slow
def test_the_end_of_a_pool_stops_no_run_of_several_processes(tmp_path):
    # Not by "fork": a copy of a process whose threads hold locks, as those of a connection, may hang.
    config = written(tmp_path, POOLED)
    process = runs.launch(config, tmp_path / "run", "--method", "spawn", "--steps", "30")
    code, out, err = runs.ended(process)
    assert (code, "test accuracy" in out) == (0, True), err


@pytest.mark.processes
@pytest.mark.slow
def test_grain_loads_the_batches_of_a_config_in_processes(tmp_path):
    assert "test accuracy" in trained(tmp_path, READ_BY_GRAIN)


@pytest.fixture
def beside(tmp_path, monkeypatch):
    """A package with a config, and its modules."""
    monkeypatch.setattr(sys, "path", [*sys.path])
    package = tmp_path / "package"
    (package / "configs").mkdir(parents=True)
    for folder in (package, package / "configs"):
        (folder / "__init__.py").touch()
    (package / "model.py").write_text("from . import rates\nWIDTH = 10 * rates.RATE\n")
    (package / "rates.py").write_text("RATE = 3\n")
    (package / "configs" / "json.py").write_text("DEPTH = 2\n")  # a name of the standard library
    return package / "configs"


def test_a_config_imports_the_modules_of_its_package(beside):
    config = beside / "c.py"
    config.write_text("from ..model import WIDTH\nfrom .json import DEPTH\nfrom . import json\n")
    made = config_module.load(config)
    assert (made.WIDTH, made.DEPTH, made.json.DEPTH) == (30, 2, 2)


def test_every_reading_of_a_config_is_a_module_that_can_be_imported(beside):
    config = beside / "c.py"
    config.write_text("SEEN = []\n\n\ndef f():\n    return SEEN\n")
    first, second = config_module.load(config), config_module.load(config)
    assert first.SEEN is not second.SEEN
    for made in (first, second):
        assert importlib.import_module(made.f.__module__).f is made.f


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "cp1251"])
def test_a_config_is_decoded_as_python_decodes_it(tmp_path, encoding):
    text = {"cp1251": "# coding: cp1251\r\nNAME = 'шаг'\r\n"}.get(
        encoding, "NAME = 'pas à pas'\r\n"
    )
    config = tmp_path / "c.py"
    config.write_bytes(text.encode(encoding))
    assert repr(config_module.load(config).NAME) in text


@pytest.mark.parametrize("encoding", ["utf-16", "cp1252"])
@pytest.mark.parametrize("line", [1, 5])
def test_a_config_that_python_cannot_decode_is_rejected(tmp_path, encoding, line):
    config = tmp_path / "c.py"
    config.write_text("\n" * (line - 1) + "NAME = 'pas à pas'\n", encoding)
    with pytest.raises(Refused, match=r"cannot decode .*c\.py .*: save it as UTF-8"):
        config_module.load(config)
