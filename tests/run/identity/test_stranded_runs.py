"""A run can always continue, and each way out that an error names works."""

import dataclasses
import json
import re
import shlex
from pathlib import Path

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample
from support.second_runs import (
    X,
    collect_warnings,
    killed_at_first_save,
    make_experiment,
    make_task,
)

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.run.record.run_folder import read_record

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]

# Each step adds the rate to the weight.
CONFIG = """
import numpy as np, optax, jaxdist as jd

def experiment(*, steps: int = 4, rate: float = 1.0):
    task = jd.tasks.Task(
        init=lambda key: np.zeros((), np.float32),
        loss_fn=lambda w, x: -(w * x).mean(),
        stream=jd.data.Stream(np.ones(2, np.float32), [[0, 1]], batch_size=2, seed=0),
    )
    algorithm = jd.all_reduce(optax.sgd(rate))
    return jd.Experiment(algorithm=algorithm, task=task, steps=steps, workers=1, save_every=2, writers=())
"""


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("config.py").write_text(CONFIG)


def train(options):
    words = shlex.split(options)
    folder = [] if "--workdir" in words else ["--workdir", "my run"]
    return main.main(["train", "config.py", *folder, *words])


@pytest.mark.slow
@pytest.mark.parametrize(("is_edit", "saved_step"), [(True, 4), (False, 2)])
def test_each_advised_command_gives_the_model_that_it_promises(is_edit, saved_step, capsys):
    if saved_step == 4:
        assert train("") == 0
    else:
        with killed_at_first_save():
            train("")
    change = "" if is_edit else "--rate 0.25"
    if is_edit:
        Path("config.py").write_text(CONFIG.replace("sgd(rate)", "sgd(rate / 4)"))
    assert train(change) == 2
    error = capsys.readouterr().err

    assert train(f"{change} {re.search('(--workdir NEW .*) starts', error)[1]}") == 0
    assert jd.load_model("NEW").params == saved_step + 1

    assert ("--resume force and more steps" in error) == (saved_step == 4)
    with pytest.warns(jd.ResultWarning, match=f"changed after step {saved_step}"):
        assert train(f"{change} {re.search('write (--resume .....)', error)[1]} --steps 6") == 0
    assert jd.load_model("my run").params == saved_step + (6 - saved_step) / 4
    assert "0.25 now" in read_record(Path("my run"))["changes"][0]["changed"]

    assert train(f"{change} {re.search('run with (--resume [a-z]+)', error)[1]}") == 0
    assert jd.load_model("my run").params == 1
    if not is_edit:
        assert (
            main.main(["sweep", "config.py", *re.search("(--set .*) compares", error)[1].split()])
            == 0
        )


@pytest.mark.slow
def test_a_config_starts_from_the_run_of_a_script_or_continues_it():
    names = {}
    exec(CONFIG, names)
    jd.train(names["experiment"](), "my run")
    assert train("--workdir NEW --init-from 'my run'") == 0
    assert jd.load_model("NEW").params == 8
    with pytest.warns(jd.ResultWarning, match="a run of jd.train"):
        assert train("--resume force --steps 6") == 0
    assert train("--steps 7") == 0
    assert jd.load_model("my run").params == 7


def test_force_returns_no_old_result_and_loses_nothing_if_the_arrays_do_not_fit():
    jd.train(make_experiment(), "run")
    record = read_record(Path("run"))
    with pytest.raises(jd.Refused, match="finished run"):
        jd.train(make_experiment(seed=1), "run", resume="force")
    with pytest.raises(jd.Refused):
        jd.train(make_experiment(optax.adam(0.1), steps=12), "run", resume="force")
    assert read_record(Path("run")) == record
    assert jd.load_model("run").step == 8


@pytest.mark.slow
@pytest.mark.essential
def test_force_overrides_no_privacy_setting_and_no_ledger():
    privacy = jd.DPSGD(epsilon=2, delta=1e-5, clip_norm=1, ledger="ledger")
    jd.train(make_experiment(privacy=privacy), "run")
    others = {
        "budget is spent": privacy,
        "has none": None,
        "delta was": dataclasses.replace(privacy, delta=1e-3),
    }
    for message, other in others.items():
        with pytest.raises(jd.Refused, match=message):
            jd.train(make_experiment(privacy=other, steps=12), "run", resume="force")
    assert "sketches" not in read_record(Path("run"))["fingerprint"]


def with_examples(examples, steps):
    stream = jd.data.Stream(examples, jd.data.split.iid(64, 2, seed=0), batch_size=4, seed=0)
    return make_experiment(
        task=make_task(test=examples[:8] + 1)._replace(stream=stream), steps=steps
    )


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["last bit", "other chip", "earlier release"])
def test_rounding_is_accepted_in_silence_and_other_data_are_rejected(cause):
    jd.train(with_examples(X, 4), "run")
    record = read_record(Path("run"))
    rounded = np.nextafter(X, np.float32(9))
    if cause == "other chip":
        record["fingerprint"]["chip"] = "TPU v4"
        rounded = X.astype(jnp.bfloat16).astype(np.float32)
    elif cause == "earlier release":
        del record["fingerprint"]["sketches"]
        record["fingerprint"]["versions"]["jax"] = "0.1"
    Path("run/experiment.json").write_text(json.dumps(record))

    jd.train(with_examples(rounded, 8), "run")
    assert "changes" not in read_record(Path("run"))
    with pytest.raises(jd.Refused, match="the data differ"):
        jd.train(with_examples(1.01 * X, 16), "run")


def shuffle(epoch=0):
    return np.random.default_rng().permutation(X).reshape(8, 8, 2)


class Random:
    workers = 2

    def batch(self, step):
        return shuffle()[0].reshape(2, 4, 2)


UNSEEDED = {
    "epochs": lambda: jd.data.from_iterable(shuffle, workers=2),
    "generator": lambda: jd.data.from_iterable((shuffle()[0] for _ in range(999)), workers=2),
    "own stream": Random,
}


@pytest.mark.medium
@pytest.mark.parametrize("is_same_object", sample([False, True]))
@pytest.mark.parametrize("name", sample(UNSEEDED))
def test_an_unseeded_loader_continues_and_says_so_once(name, is_same_object, monkeypatch):
    task = make_task()._replace(stream=UNSEEDED[name]())
    with killed_at_first_save():
        jd.train(make_experiment(task=task), "run")
    if is_same_object:
        task.stream.batch(30 if name == "generator" else 0)  # It has prefetched batches.
    else:
        task = task._replace(stream=UNSEEDED[name]())
    if name == "generator" and not is_same_object:  # Nothing shows that it has no seed.
        with pytest.raises(jd.Refused, match="there is no seed"):
            jd.train(make_experiment(task=task), "run")
        monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    lines = []
    with collect_warnings() as warnings:
        outcome = jd.train(make_experiment(task=task), "run", log=lines.append)
    assert outcome.history["step"].tolist() == [*range(1, 9)]
    assert len(warnings) <= 1
    assert any("fresh" in line for line in lines)


@pytest.mark.parametrize("name", ["epochs", "own stream"])
def test_a_finished_run_says_only_that_unseeded_data_cannot_be_compared(name):
    for expected in (0, 1):
        lines = []
        task = make_task()._replace(stream=UNSEEDED[name]())
        jd.train(make_experiment(task=task), "run", log=lines.append)
        assert sum("cannot be compared" in line for line in lines) == expected


@pytest.mark.slow
def test_a_source_is_known_by_its_checkpoint_and_not_by_its_name(capsys):
    assert train("--workdir base") == 0
    assert train("--init-from base") == 0
    assert train("--init-from base --init-from-step 3") == 2
    assert train("--init-from base --init-from-step best") == 2
    Path("base").rename("renamed")
    assert train("--init-from renamed") == 0
    assert train("--init-from base") == 0

    assert train("--workdir base --rate 0.5") == 0
    assert train("--init-from base") == 2
    assert "trained again" in capsys.readouterr().err
    assert train("--init-from base --steps 6") == 2
    with pytest.warns(jd.ResultWarning, match="has no effect"):
        assert train("--init-from base --steps 6 --resume force") == 0
    assert jd.load_model("my run").params == 10
    assert train("--init-from base --resume overwrite") == 0
    assert jd.load_model("my run").params == 6


@pytest.mark.slow
@pytest.mark.essential
def test_a_run_whose_source_has_trained_further_is_kept_by_naming_the_step(capsys):
    assert train("--workdir base") == 0
    assert train("--init-from base") == 0
    assert train("--workdir base --steps 6") == 0
    assert train("--init-from base") == 2
    assert re.search("has trained further.* --init-from-step 4", capsys.readouterr().err)
    assert train("--init-from base --init-from-step 4") == 0
    assert jd.load_model("my run").params == 8
    assert train("--init-from base --init-from-step 6") == 2


@pytest.mark.slow
def test_a_source_that_a_longer_run_has_replaced_has_not_just_trained_further(capsys):
    assert train("--workdir base") == 0
    assert train("--workdir other") == 0
    assert train("--init-from base") == 0
    assert train("--workdir base --init-from other --resume overwrite") == 0
    assert train("--workdir base --steps 6") == 0
    assert train("--init-from base") == 2
    assert "which has been trained again since" in capsys.readouterr().err


@pytest.mark.slow
def test_a_failed_restore_does_not_cost_a_new_run_the_state_of_its_source(monkeypatch):
    def fail(*args, **kwargs):
        raise RuntimeError("the connection was reset")

    assert train("--workdir base") == 0
    with monkeypatch.context() as patch:
        patch.setattr("jaxdist.run.restore.role_migration.read", fail)
        assert train("--init-from base --steps 6") == 70
    assert train("--init-from base --steps 6") == 0
    assert jd.load_model("my run").params == 6


@pytest.mark.slow
def test_a_new_run_says_why_it_reads_only_the_stored_model(capsys):
    Path("data.txt").touch()
    Path("old.py").write_text(f"{CONFIG}\nimport os; os.stat('data.txt')")
    assert main.main(["train", "old.py", "--workdir", "base"]) == 0
    Path("data.txt").unlink()
    assert train("--init-from base") == 0
    assert re.search("only the stored model.*(FileNotFound|data.txt)", capsys.readouterr().out)
    assert jd.load_model("my run").params == 8
