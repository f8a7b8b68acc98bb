"""A repeated flag of a list adds to it, and two names of one option may not disagree."""

import dataclasses

import pytest

from jaxdist.run.config import command_line
from jaxdist.run.sweeps import sweep


@dataclasses.dataclass(frozen=True)
class Data:
    test_files: tuple[str, ...] = ()


NO_DATA = Data()


def experiment(
    *,
    file: tuple[str, ...] = ("default",),
    shifts: list[int] | None = None,
    size: tuple[int, int] = (1, 1),
    method: str = "all_reduce",
    data: Data = NO_DATA,
): ...


@pytest.mark.parametrize(
    ("words", "name", "value"),
    [
        ("--file a b --size 2 2 --file=c", "file", ("a", "b", "c")),
        ("--shifts -1 --shifts -2", "shifts", [-1, -2]),
        ("--data.test-files a --data.test_files b", "data", Data(("a", "b"))),
        ("--size 2 2 --size 3 3", "size", (3, 3)),
        ("--method gossip --method diloco", "method", "diloco"),
    ],
)
def test_only_lists_add_up(words, name, value):
    assert command_line.read(experiment, words.split(), program="train").arguments[name] == value


def test_the_value_of_a_sweep_replaces_a_common_list(tmp_path):
    (tmp_path / "config.py").write_text(
        "from support.second_runs import make_experiment\n"
        "def experiment(*, hidden: tuple[int, ...] = ()): return make_experiment()"
    )
    members = sweep.members(["hidden=16"], 0)
    (config,) = sweep.read_all(str(tmp_path / "config.py"), ["--hidden", "8"], members, print)
    assert config.keywords == {"hidden": [16]}
