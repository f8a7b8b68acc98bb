"""Harmless changes are harmless in any combination, and none hides a change of the result."""

import re
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import jaxdist as jd
from jaxdist.run.checks.task import check_start
from jaxdist.run.config import config_file
from jaxdist.run.entry.train_config import train_config
from jaxdist.run.experiment import trainer_of
from jaxdist.run.identity import comparison
from jaxdist.run.identity.decision import ACCEPT, ANSWERS, REJECT, WARN, Situation, decide
from jaxdist.run.identity.difference import Difference, Kind

HARMLESS_KINDS = [Kind.MONITORING, Kind.EXECUTION, Kind.LENGTH]
SITUATIONS = st.sampled_from(Situation)


def make_differences(kinds):
    texts = st.text(max_size=3)
    values = st.tuples(texts, st.sampled_from(kinds), texts, st.booleans())
    return values.map(lambda fields: Difference(*fields))


@given(st.lists(make_differences(HARMLESS_KINDS)), st.lists(make_differences(Kind)), SITUATIONS)
def test_harmless_differences_change_no_answer(harmless, others, situation):
    assert decide(harmless, situation) is ACCEPT
    assert decide([*harmless, *others, *harmless], situation) is decide(others, situation)


@given(make_differences([Kind.RESULT]), st.lists(make_differences(Kind)), SITUATIONS)
def test_nothing_hides_a_change_of_the_result(change, others, situation):
    least = WARN if situation is Situation.FORCED else REJECT
    assert decide([*others, change], situation) >= least


def test_the_manual_has_the_table_of_the_code():
    page = (Path(__file__).parents[3] / "docs/reference/resuming.md").read_text()
    columns = Situation.FORCED, Situation.UNFINISHED, Situation.SWEPT, Situation.FINISHED
    for kind in Kind:
        row = re.search(rf"^\| {kind.name.lower().replace('_', ' ')} \|.*", page, re.MULTILINE)
        words = [cell.strip() for cell in row[0].split("|")[3:-1]]
        assert words == [ANSWERS[kind][column].name.lower() for column in columns]


CONFIG = """
import dataclasses, enum, jax, jax.numpy as jnp, numpy as np, optax, jaxdist as jd

Often = enum.Enum("Often", {"RARELY": 4, "ALWAYS": 1})

@dataclasses.dataclass(frozen=True)
class Nested:
    logs: int = 2
    shift: float = 0.5

def experiment(
    *, epochs: int = 1, archive: int = 0, newest: int = 2, often: Often = Often.RARELY, parts: int = 1,
    recompute: bool = False, nested: Nested = Nested(), rate: float = 0.1, rows: int = 4, unseen: int = 1,
):
    layer = jax.checkpoint(jnp.sin) if recompute else jnp.sin
    task = jd.tasks.Task(
        init=lambda key: jnp.zeros(()),
        loss_fn=lambda w, x: jnp.mean((layer(w * x) - nested.shift) ** 2),
        stream=jd.data.Stream(np.ones(8, np.float32), [np.arange(8)], batch_size=rows, seed=0),
    )
    return jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(rate)), task=task, steps=4 * epochs, workers=1, writers=(),
        keep=jd.checkpoint.Keep(newest, archive or None), save_every=often.value, report_every=nested.logs,
        execution=jd.Execution(accumulate=parts),
    )
"""
HARMLESS_FLAGS = [
    "--epochs 2",
    "--archive 4",
    "--newest 3",
    "--often ALWAYS",
    "--parts 2",
    "--recompute",
    "--nested.logs 4",
    "--evaluate-every 2",
]
HARMFUL_FLAGS = ["--rate 0.2", "--rows 8", "--unseen 2", "--nested.shift 0.25"]


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.usefixtures("standard_promotion")
def test_each_option_is_judged_alike_in_any_company(tmp_path):
    file = tmp_path / "study.py"
    file.write_text(CONFIG)
    train_config(config_file.read(str(file)), tmp_path / "run")

    def compare(flags):
        config = config_file.read(str(file), " ".join(flags).split())
        checked = check_start(config.experiment.task, trainer_of(config.experiment), seed=0)
        start = comparison.read_start(config, tmp_path / "run", Situation.SWEPT)
        return comparison.compare_with_run(start, checked, lambda: False).differences

    @settings(max_examples=10, deadline=None, derandomize=True)
    @given(st.lists(st.sampled_from(HARMLESS_FLAGS), unique=True), st.sampled_from(HARMFUL_FLAGS))
    def check(harmless, harmful):
        assert all(difference.is_harmless for difference in compare(harmless))
        with pytest.raises(jd.Refused) as error:
            compare([*harmless, harmful])
        assert re.findall(r"(--\S+) was", str(error.value)) == harmful.split()[:1]

    check()
    assert all(difference.is_harmless for difference in compare(HARMLESS_FLAGS))
