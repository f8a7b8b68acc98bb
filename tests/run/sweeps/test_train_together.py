"""Runs that are trained in one program equal those trained one by one, also after an interruption."""

import contextlib
import dataclasses
import os
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import optax
import pytest
import runs

import jaxdist as jd
from jaxdist.checkpoint import step_folders
from jaxdist.errors import Refused
from jaxdist.run.config import config_file
from jaxdist.run.sweeps import results_table, sweep, train_together
from jaxdist.run.sweeps.groups import group_by_program, why_not_grouped
from jaxdist.storage.metric_records import MEASURED, Target

CONFIG = '''"""Two workers fit a line."""

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd


def experiment(
    *, workers: int = 2, rate: float = 0.05, steps: int = 8, seed: int = 0, early: bool = False
) -> jd.Experiment:
    """Fits a line."""
    x = np.random.default_rng(seed).normal(size=(32, 3)).astype(np.float32)
    shards = jd.data.split.iid(32, workers, seed=seed)

    def loss_fn(params, batch, key):
        noise = 0.01 * jax.random.normal(key, params.shape)
        return jnp.mean((batch @ (params + noise) - batch.sum(1)) ** 2), {}

    def error(params, batch):
        return {"error": (batch @ params - batch.sum(1)) ** 2}

    return jd.Experiment(
        algorithm=jd.gossip(optax.sgd(rate, momentum=0.5), jd.topology.ring(workers)),
        task=jd.tasks.Task(
            init=lambda key: jax.random.normal(key, (3,)),
            loss_fn=loss_fn,
            stream=jd.data.Stream(x, shards, batch_size=4, seed=seed),
            evaluations={"test": jd.tasks.evaluation.mean(error, x, better="lower")},
        ),
        steps=steps,
        workers=workers,
        seed=seed,
        evaluate_every=2,
        save_every=4,
        writers=(),
        stop=jd.early_stopping("test/error", patience=1, min_delta=0.5) if early else None,
    )
'''


@pytest.fixture
def config(tmp_path):
    path = tmp_path / "line.py"
    path.write_text(CONFIG)
    return str(path)


def recorded(folder):
    """The metrics of a run, without times."""
    return [{k: v for k, v in line.items() if k not in MEASURED} for line in runs.lines(folder)]


def check_equal(folder, other):
    mine, others = recorded(folder), recorded(other)
    assert [[*line] for line in mine] == [[*line] for line in others]
    for line, wanted in zip(mine, others, strict=True):
        np.testing.assert_allclose([*line.values()], [*wanted.values()], rtol=2e-5)


@pytest.mark.slow
@pytest.mark.essential
def test_two_rates_with_two_seeds_equal_runs_one_by_one(config, tmp_path):
    chosen, messages = sweep.members(["rate=0.05,0.1"], seeds=2), []
    assert sweep.run_all(config, [], tmp_path / "all", chosen, log=messages.append)
    assert sweep.run_all(
        config, [], tmp_path / "each", chosen, one_by_one=True, log=messages.append
    )
    assert any("4 of 4 runs are trained together" in line for line in messages)
    for run in chosen:
        check_equal(tmp_path / "all" / run.name, tmp_path / "each" / run.name)


@pytest.mark.slow
@pytest.mark.essential
def test_a_run_that_diverges_ends_and_the_others_continue(config, tmp_path):
    chosen, messages = sweep.members(["rate=0.05,1e30"], seeds=0), []
    assert sweep.run_all(config, [], tmp_path, chosen, log=messages.append)
    assert [line for line in messages if "rate=1e30 ended: step" in line]
    assert len(recorded(tmp_path / "rate=0.05")) == 8
    assert len(recorded(tmp_path / "rate=1e30")) < 8


@pytest.mark.slow
def test_a_run_that_stops_early_has_no_later_records(config, tmp_path):
    chosen = sweep.members(["rate=0.05,0.0001"], seeds=0)
    for name, one_by_one in (("all", False), ("each", True)):
        options = ["--early"]
        assert sweep.run_all(config, options, tmp_path / name, chosen, one_by_one=one_by_one)
    for run in chosen:
        check_equal(tmp_path / "all" / run.name, tmp_path / "each" / run.name)
        # The end of one run saves no other.
        together, alone = (
            step_folders.steps(tmp_path / name / run.name / "checkpoints")
            for name in ("all", "each")
        )
        assert together == alone
    assert len(recorded(tmp_path / "all" / "rate=0.0001")) < 8


@pytest.mark.slow
@pytest.mark.essential
def test_an_interrupted_group_resumes_each_run_from_its_newest_checkpoint(
    config, tmp_path, monkeypatch
):
    chosen = sweep.members([], seeds=3)
    assert sweep.run_all(config, [], tmp_path / "whole", chosen)
    with monkeypatch.context() as patch:
        # Stops in the middle.
        answers = iter([False, False, False, False])
        asked = contextlib.nullcontext(lambda: next(answers, True))
        patch.setattr(train_together.signals, "stop_requested", lambda log: asked)
        assert not sweep.run_all(config, [], tmp_path / "cut", chosen)
    saves = tmp_path / "cut" / "seed=1" / "checkpoints"
    newest = step_folders.latest(saves)
    assert newest == 6
    # As after an interruption between the saves of two runs.
    shutil.rmtree(saves / str(newest))
    messages = []
    assert sweep.run_all(config, [], tmp_path / "cut", chosen, log=messages.append)
    assert sum("resuming: step 6" in line for line in messages) == 2
    assert sum("resuming: step 4" in line for line in messages) == 1
    for run in chosen:
        check_equal(tmp_path / "cut" / run.name, tmp_path / "whole" / run.name)


@pytest.mark.medium
def test_runs_are_grouped_by_their_programs(config):
    words = (["--workers", "2"], ["--workers", "4"], ["--seed", "3"], ["--steps", "9"])
    groups = group_by_program([config_file.read(config, options) for options in words])
    assert [group.places for group in groups] == [(0, 2), (1,), (3,)]


@pytest.mark.slow
def test_a_config_that_cannot_share_a_program_is_trained_one_by_one(config, tmp_path):
    text = Path(config).read_text()
    Path(config).write_text(text.replace("writers=()", "writers=(), profile=(2, 2)"))
    messages = []
    assert sweep.run_all(
        config, ["--steps", "2"], tmp_path / "all", sweep.members([], 2), log=messages.append
    )
    assert "2 of 2 runs are trained one by one: the config sets profile" in messages


@pytest.mark.slow
def test_runs_end_at_a_target_and_the_first_to_reach_it_leads_the_table(config, tmp_path):
    chosen = sweep.members(["rate=0.0001,0.1"], seeds=2)
    target = Target("test/error", 0.5)
    for _ in range(2):  # again: nothing is repeated
        assert sweep.run_all(config, ["--steps", "20"], tmp_path, chosen, until=target)
        lengths = [len(recorded(tmp_path / run.name)) for run in chosen]
        assert lengths[:2] == [20, 20]
        assert max(lengths[2:]) < 20
    rows = results_table.table(chosen, tmp_path, until=target).splitlines()
    assert [row.split()[0] for row in rows[:-1]] == ["run", "rate=0.1", "rate=0.0001"]


def test_a_target_that_no_evaluation_has_is_rejected_before_the_first_run(config, tmp_path):
    with pytest.raises(Refused, match=r"--until none/error=1: expected a metric"):
        sweep.run_all(
            config, [], tmp_path / "all", sweep.members([], 2), until=Target("none/error", 1)
        )
    assert not (tmp_path / "all").exists()


OWN_CLASSES = """
import dataclasses, typing

@jax.tree_util.register_dataclass
@dataclasses.dataclass
class Weights:
    value: typing.Any

class Local(typing.NamedTuple):
    weights: Weights

def averaging(rate):
    def init(params):
        return jd.State(jnp.int32(0), (), Local(Weights(params)))

    def params_of(state):
        assert isinstance(state.local, Local) and isinstance(state.local.weights, Weights)
        return state.local.weights.value

    def update(grads, state, **_):
        moved = params_of(state) - rate * grads
        return jd.State(state.step + 1, (), Local(Weights((moved + jd.worker.mean(moved)) / 2)))

    readout = lambda state: jd.worker.mean(params_of(state))
    return jd.Algorithm("mine", init=init, gradient_at=params_of, update=update, readout=readout)
"""


@pytest.mark.slow
def test_seeds_train_together_although_each_has_its_own_copy_of_the_configs_classes(
    config, tmp_path
):
    gossip = "jd.gossip(optax.sgd(rate, momentum=0.5), jd.topology.ring(workers))"
    Path(config).write_text(CONFIG.replace(gossip, "averaging(rate)") + OWN_CLASSES)
    members = sweep.members([], seeds=2)
    messages = []
    sweep.run_all(config, [], tmp_path / "together", members, log=messages.append)
    sweep.run_all(config, [], tmp_path / "alone", members[1:])
    assert any("2 of 2 runs are trained together" in message for message in messages)
    check_equal(tmp_path / "together/seed=1", tmp_path / "alone/seed=1")


@pytest.mark.slow
def test_runs_that_are_trained_one_by_one_share_equal_programs(config, tmp_path):
    sweep_command = (
        "sweep",
        config,
        "--set",
        "rate=0.05,0.1",
        "--one-by-one",
        "--workdir",
        str(tmp_path / "s"),
    )
    variables = {name: x for name, x in os.environ.items() if "COMPILATION_CACHE" not in name}
    done = subprocess.run(
        [sys.executable, "-m", "jaxdist", *sweep_command],
        env={**variables, "JAX_LOG_COMPILES": "1"},
        capture_output=True,
        text=True,
        check=True,
    )
    assert "cache hit for 'jit_start'" in done.stderr
    assert any((tmp_path / "s/rate=0.05/compiled").iterdir())


def test_a_run_with_compiler_options_is_trained_alone_so_that_they_apply():
    task = jd.tasks.digits(2)
    plain = jd.Experiment(algorithm=jd.all_reduce(optax.sgd(0.1)), task=task, steps=1, workers=2)
    execution = jd.Execution(compiler_options={"xla_cpu_enable_fast_math": False})
    assert why_not_grouped(plain) == ""
    assert "compiler_options" in why_not_grouped(dataclasses.replace(plain, execution=execution))
