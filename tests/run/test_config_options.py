"""Every keyword that a command line can set is recorded, and comes back as it was, of the same type."""

import json
import sys

import pytest
import runs

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.run.config import config_file
from jaxdist.run.entry.train_config import train_config
from jaxdist.run.record import config_diff, run_folder

CONFIG = '''
from __future__ import annotations
import dataclasses, enum, pathlib, typing
import optax
import jaxdist as jd
from beside_this_config import RATE

class Color(enum.Enum):
    RED = "red"
    BLUE = 3

class Size(typing.NamedTuple):
    width: int = 1

@dataclasses.dataclass(frozen=True)
class Model:
    depth: int = 3
    color: Color = Color.RED

seen = []

def experiment(
    *,
    path: pathlib.Path = pathlib.Path("a"),
    color: Color = Color.RED,
    model: Model = Model(),
    size: Size = Size(),
    hidden: tuple[int, ...] = (1, 2),
    chosen: frozenset[int] = frozenset({1}),
    rates: dict[int, float] = {1: 2.0},
    limit: float = float("inf"),
) -> jd.Experiment:
    """All types."""
    seen.append((path, color, model, size, hidden, chosen, rates, limit))
    pathlib.Path(__file__).with_name("rates.yaml").read_text()
    return jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(RATE)), task=jd.tasks.digits(2), steps=1, workers=2, writers=()
    )
'''
WORDS = "--path b/c --color BLUE --model.depth 5 --model.color BLUE --size.width 4 --hidden 7 --rates.1 4.5"


@pytest.fixture
def config(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.delitem(sys.modules, "beside_this_config", raising=False)
    (tmp_path / "beside_this_config.py").write_text("RATE = 0.1\n")
    (tmp_path / "rates.yaml").write_text("rate: 0.1\n")
    file = tmp_path / "all_types.py"
    file.write_text(CONFIG)
    return file


def seen():
    """What the config that was read last was called with."""
    (*_, module) = (module for name, module in sys.modules.items() if "/all_types#" in name)
    return module.seen[-1]


@pytest.mark.slow
@pytest.mark.parametrize("words", ["", WORDS])
def test_config_options_of_every_type_come_back_as_they_were(config, tmp_path, words):
    made = config_file.read(str(config), words.split())
    before, folder = seen(), tmp_path / "run"
    train_config(made, folder, log=lambda line: None)
    json.loads((folder / run_folder.RECORD).read_text(), parse_constant=pytest.fail)
    again = config_file.read_recorded(folder)
    assert again.keywords == made.keywords
    # Classes of a config that is read again are new ones of the same name.
    assert repr(seen()) == repr(before)
    assert [type(x).__name__ for x in seen()] == [type(x).__name__ for x in before]


@pytest.mark.slow
def test_another_value_of_any_type_is_another_experiment(config, tmp_path):
    folder = tmp_path / "run"
    train_config(config_file.read(str(config)), folder, log=lambda line: None)
    for words in (["--path", "z"], ["--model.depth", "4"], ["--color", "BLUE"], ["--chosen", "2"]):
        with pytest.raises(jd.Refused, match="finished run of another experiment"):
            train_config(config_file.read(str(config), words), folder, log=lambda line: None)


@pytest.mark.slow
def test_a_file_that_a_config_reads_and_that_has_changed_since_is_reported(config, tmp_path):
    folder, lines = tmp_path / "run", []
    train_config(config_file.read(str(config)), folder, log=lines.append)
    (tmp_path / "rates.yaml").write_text("rate: 0.2\n")
    train_config(config_file.read(str(config)), folder, log=lines.append)
    assert len([line for line in lines if "file ./rates.yaml has changed" in line]) == 1


@pytest.mark.medium
def test_a_record_can_ask_the_command_line_for_nothing_but_config_options(config, tmp_path):
    folder = tmp_path / "run"
    train_config(config_file.read(str(config)), folder, log=lambda line: None)
    record = json.loads((folder / run_folder.RECORD).read_text())
    record["arguments"] = ["--tyro-write-completion", "bash", str(tmp_path / "written")]
    (folder / run_folder.RECORD).write_text(json.dumps(record))
    config_file.read_recorded(folder, config=str(config))
    assert not (tmp_path / "written").exists()


@pytest.mark.parametrize("encoding", ["utf-8-sig", "latin-1"])
def test_a_config_may_be_saved_in_any_encoding_that_python_reads(tmp_path, encoding):
    declared = "" if encoding == "utf-8-sig" else f"# -*- coding: {encoding} -*-\n"
    file = tmp_path / "config.py"
    file.write_bytes(f"{declared}# Größe\n{runs.SMALL}".encode(encoding))
    assert "# Größe" in config_file.read(str(file)).source


def test_a_record_with_a_byte_order_mark_is_of_the_same_program():
    assert config_diff.is_same_source("\ufeffx = 1", "x = 1  # one")
    assert not config_diff.is_same_source("\ufeffx = 1", "x = 2")


@pytest.mark.slow
def test_a_run_that_resumes_with_other_data_reports_it(tmp_path, capsys):
    config = tmp_path / "study.py"
    text = """
import jaxdist as jd, optax
def experiment() -> jd.Experiment:
    task = jd.tasks.digits(2, batch_size=4, seed=0)
    return jd.Experiment(algorithm=jd.all_reduce(optax.sgd(0.1)), task=task, steps=2, workers=2)
"""
    config.write_text(text)
    words = ["train", str(config), "--workdir", str(tmp_path / "run")]
    assert main.main(words) == 0 == main.main(words)
    assert "first batch" not in capsys.readouterr().out
    record = tmp_path / "run" / run_folder.RECORD
    # A run of the first releases has only the hash of its first batch.
    record.write_text(
        json.dumps(json.loads(record.read_text()) | {"data": "0", "fingerprint": None})
    )
    assert main.main(words) == 0  # Its steps give the recorded losses.
    record.write_text(json.dumps(json.loads(record.read_text()) | {"fingerprint": None}))
    metrics = tmp_path / "run" / "metrics.jsonl"
    metrics.write_text(metrics.read_text().replace('"loss": ', '"loss": 1'))
    assert main.main(words) == 2
    assert "the first batch differs from the one that this run began" in capsys.readouterr().err
