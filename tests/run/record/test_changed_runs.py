"""A run is kept, resumed or rejected by what it computes, and not by the text of its config."""

import json
import re
import shutil

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.jaxprs import digests
from jaxdist.run import experiment
from jaxdist.run.checks import task as task_checks
from jaxdist.run.config import config_file
from jaxdist.run.identity import fingerprinting
from jaxdist.run.identity.options import as_config
from jaxdist.run.record import run_folder
from jaxdist.run.reports import seeds
from jaxdist.run.reports.comparison import Run

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]

CONFIG = """
import jax, jax.numpy as jnp, numpy as np, optax, jaxdist as jd
DROPS = {3: 0.5}
SETTINGS = {}
def visit(step): return [0, 1]
def host(b): return jax.pure_callback(lambda b: b * 1.0, b, b, vmap_method="sequential")
OPTIMIZERS = {"sgd": optax.sgd}
def experiment(*, optimizer: str = "sgd", steps: int = 4):
    x = np.arange(8, dtype=np.float32)
    test = jd.tasks.Evaluation(
        jd.tasks.evaluation.batched(x[:4], 2),
        lambda w, b, key: jnp.abs(b - w).sum(),
        lambda total: {"error": total / 4}
    )
    task = jd.tasks.Task(
        init=lambda key: jnp.zeros(()),
        loss_fn=lambda w, b, key: (jnp.mean((w - b) ** 2) + host(b).sum(), {}),
        predict=lambda w, x: 0 * w + x,
        example=x[:1],
        stream=jd.data.Stream(x, jd.data.split.iid(8, 2, seed=0), batch_size=2, seed=0, visit=visit),
        evaluations={"test": test},
    )
    rate = optax.piecewise_constant_schedule(0.1, DROPS)
    algorithm = jd.all_reduce(OPTIMIZERS[optimizer](rate, **SETTINGS))
    return jd.Experiment(algorithm=algorithm, task=task, steps=steps, workers=2, writers=())
"""
BASELINE = CONFIG.replace("optax.sgd}", 'optax.sgd, "adam": optax.adam}')


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("trained")
    (folder / "study.py").write_text(CONFIG)
    with jax.numpy_dtype_promotion("standard"):
        assert main.main(["train", str(folder / "study.py"), "--workdir", str(folder / "run")]) == 0
    return folder / "run"


@pytest.fixture
def train(trained, tmp_path, monkeypatch, capsys):
    """`train(text, code, *options)` -> what the command says of a copy of the trained run, in `run`."""
    monkeypatch.chdir(tmp_path)
    shutil.copytree(trained, "run")

    def run(text, code, *options):
        (tmp_path / "study.py").write_text(text)
        capsys.readouterr()
        ended = main.main(["train", "study.py", "--workdir", "run", *options])
        output = "".join(capsys.readouterr())
        assert ended == code, output
        return output

    return run


def edit_record(folder, change):
    file = folder / run_folder.RECORD
    record = json.loads(file.read_text())
    change(record)
    file.write_text(json.dumps(record))


def as_of_another_jax(record):
    record["fingerprint"]["versions"]["jax"] = "0.1"
    for part in ("step", "forward", "step_without_metrics", "readout"):
        record["fingerprint"][part] = "other equations"


@pytest.mark.parametrize(
    ("old", "new", "named"),
    [
        ("{3: 0.5}", "{1: 0.1, 3: 0.5}", "the training step"),
        ("{3: 0.5}", "{2: 0.5}", "the training step"),
        ("SETTINGS = {}", 'SETTINGS = {"momentum": 0.9}', "the training step (0.9 now)"),
        ("(w - b) ** 2", "(w + b) ** 2", "the training step"),
        ("jnp.zeros(())", "jnp.full((), 0.01)", "the initial parameters"),
        ("batch_size=2, seed=0", "batch_size=2, seed=1", "the first batch"),
        ("Stream(x, ", "Stream(np.where(x == 7, 9, x), ", "the training data"),
        (
            "return jd.Experiment(algorithm=algorithm",
            "return jd.Experiment(algorithm=jd.with_eval_params(algorithm, lambda state, w: -w)",
            "the readout",
        ),
        ("[0, 1]", "[step % 2, 1]", "the code of the stream"),
        ("lambda b: b * 1.0", "lambda b: b * 2.0", "the training step"),
        ("jnp.abs(b - w)", "jnp.square(b - w)", "the evaluations"),
        ("total / 4", "total / 2", "the evaluations"),
        ("x[:4]", "x[:6]", "the data of the evaluations"),
    ],
)
def test_an_edit_that_changes_the_run_is_rejected(train, tmp_path, old, new, named):
    before = (tmp_path / "run" / run_folder.RECORD).read_bytes()
    assert named in train(CONFIG.replace(old, new), 2)
    if "evaluations" not in named:
        assert named in train(CONFIG.replace(old, new), 2, "--steps", "6")
    assert (tmp_path / "run" / run_folder.RECORD).read_bytes() == before
    assert (tmp_path / "run" / run_folder.SOURCE).read_text() == CONFIG


def test_an_unfinished_run_takes_other_evaluations_with_a_warning(train):
    with pytest.warns(jd.ResultWarning, match="changed after step 4: the evaluations"):
        train(CONFIG.replace("total / 4", "total / 2"), 0, "--steps", "6")


def test_an_edit_that_computes_the_same_keeps_the_run_and_both_texts(train, tmp_path):
    edited = BASELINE.replace("jnp.mean((w - b) ** 2)", "((w - b) ** 2).mean()")
    edited = edited.replace("total", "errors").replace("0 * w + x", "0 * w + x + 100")
    assert "already complete" in train(edited, 0)
    assert jd.load_model(tmp_path / "run").predict(np.ones(1, np.float32)) == 101
    assert (tmp_path / "run/config.1.py.txt").read_text() == CONFIG
    assert config_file.read_recorded(tmp_path / "run").source == edited


@pytest.mark.slow
def test_a_run_of_another_jax_continues_in_silence_unless_its_numbers_differ(train, tmp_path):
    edit_record(tmp_path / "run", as_of_another_jax)
    assert "0.1 then, 0.3 now" in train(CONFIG.replace("(0.1, DROPS", "(0.3, DROPS"), 2)
    assert "resuming" in train(BASELINE, 0, "--steps", "6")
    assert "resuming" in train(BASELINE, 0, "--steps", "8")


def test_an_upgrade_of_jaxdist_alone_excuses_no_edit_of_the_data(train, tmp_path):
    def as_of_release_0_5(record):
        record["fingerprint"]["versions"]["jaxdist"] = "0.5.0"
        del record["fingerprint"]["sketches"]

    edit_record(tmp_path / "run", as_of_release_0_5)
    assert "the training data" in train(CONFIG.replace("Stream(x, ", "Stream(2 * x, "), 2)


def test_a_run_without_a_fingerprint_gets_one_from_its_own_config(train, tmp_path):
    edit_record(tmp_path / "run", lambda record: record.pop("fingerprint"))
    assert "too old to show" in train(BASELINE, 2)
    assert "already complete" in train(CONFIG, 0)
    assert "already complete" in train(BASELINE, 0)


def test_a_fingerprint_does_not_depend_on_the_devices(tmp_path):
    (tmp_path / "study.py").write_text(CONFIG)
    config = config_file.read(str(tmp_path / "study.py"))
    alone = jax.sharding.Mesh(np.array(jax.devices()[:1]), ("worker",))
    trainer = experiment.trainer_of(config.experiment, mesh=alone)
    checked = task_checks.check_start(config.experiment.task, trainer, seed=0)
    trainer = experiment.trainer_of(config.experiment)
    on_all = task_checks.check_start(config.experiment.task, trainer, seed=0)
    alone = fingerprinting.make_fingerprint(config, checked)
    assert fingerprinting.make_fingerprint(config, on_all) == alone


def scripted(*, rate=0.1, steps=2, seed=0):
    task = jd.tasks.Task(
        init=lambda key: jnp.zeros(()),
        loss_fn=lambda w, batch, key: (jnp.mean((w - batch) ** 2), {}),
        stream=jd.data.Stream(np.ones(2, np.float32), [np.arange(2)], batch_size=2, seed=0),
    )
    algorithm = jd.all_reduce(optax.sgd(rate))
    return jd.Experiment(
        algorithm=algorithm, task=task, steps=steps, workers=1, seed=seed, writers=()
    )


def test_a_script_resumes_with_another_rate_and_records_it(tmp_path):
    jd.train(scripted(), tmp_path)
    first, step = run_folder.read_record(tmp_path), "the training step (0.1 then, 0.001 now)"
    with pytest.raises(jd.Refused, match=re.escape(step)):
        jd.train(scripted(rate=0.001), tmp_path)
    assert run_folder.read_record(tmp_path) == first
    step += ", while steps was 2 and is 3, so a schedule that depends on them would jump"
    for _ in range(2):  # The second call returns the finished run, with its warning.
        with pytest.warns(jd.ResultWarning, match=re.escape(f"changed after step 2: {step}")):
            jd.train(scripted(rate=0.001, steps=3), tmp_path, resume="force")
    record = run_folder.read_record(tmp_path)
    assert record["changes"] == [{"step": 2, "changed": step, "of_evaluations": False}]

    def groups(**fields):
        other = {**first, "keywords": {**first["keywords"], "seed": 1}, **fields}
        return len(seeds.grouped({"a": Run([], first), "b": Run([], other)}))

    assert groups() == 1
    assert groups(changes=record["changes"]) == 2 == groups(fingerprint=record["fingerprint"])


def test_a_sweep_of_a_script_rejects_runs_of_other_code(tmp_path):
    jd.sweep(scripted, tmp_path, seeds=1, log=lambda line: None)
    with pytest.raises(jd.Refused, match=r"0\.1 then, 0\.2 now"):
        jd.sweep(lambda seed: scripted(rate=0.2, seed=seed), tmp_path, seeds=2)


@pytest.mark.parametrize(
    "around",
    [
        lambda f: lambda x: jax.lax.scan(lambda y, _: (f(y), None), x, length=2)[0],
        lambda f: lambda x: jax.lax.while_loop(lambda y: y.sum() < 9, f, x),
        lambda f: lambda x: jax.lax.cond(x.sum() > 0, f, lambda y: y, x),
        lambda f: jax.jit(jax.checkpoint(f)),
    ],
)
def test_a_digest_has_the_arrays_inside_of_loops_and_calls(around):
    def digest(last):
        table = np.array([1, 2, last], np.float32)
        return digests.digest_program(jax.make_jaxpr(around(lambda x: x + table))(jnp.ones(3)))

    assert digest(3) == digest(3) != digest(4)


@pytest.mark.parametrize("name", ["runs\\first", "a.__lock/run", "logs:/run"])
def test_a_folder_that_checkpoints_would_miss_is_rejected_first(tmp_path, name):
    with pytest.raises(jd.Refused, match="choose a folder without it"):
        jd.train(scripted(), tmp_path / name)
    with pytest.raises(jd.Refused, match="choose a folder without it"):
        jd.checkpoint.save(tmp_path / name, 1, jnp.ones(1))
    assert not [*tmp_path.iterdir()]


def test_a_large_array_is_sampled_from_end_to_end():
    zeros = np.zeros((5000, 1000), np.float32)
    last = zeros.copy()
    last[-1, -1] = 1
    assert (
        digests.digest_array(zeros.T)
        == digests.digest_array(zeros.T.copy())
        != digests.digest_array(last.T)
    )


def test_the_first_of_several_processes_traces_the_same_step(monkeypatch):
    config = as_config(scripted())
    trainer = experiment.trainer_of(config.experiment)
    checked = task_checks.check_start(config.experiment.task, trainer, seed=0)
    alone = fingerprinting.make_fingerprint(config, checked)
    monkeypatch.setattr(jax, "process_count", lambda: 2)
    assert fingerprinting.make_fingerprint(config, checked) == alone
    assert "step" in alone
