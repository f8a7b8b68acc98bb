"""Each field of an experiment is changed, for an unfinished and for a finished run."""

import contextlib
import dataclasses
import functools
import shutil
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec
from support.second_runs import (
    X,
    collect_warnings,
    killed_at_first_save,
    make_experiment,
    make_task,
    read_files,
)

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.dp_sgd import sampling
from jaxdist.run.identity.field_classes import FIELD_CLASSES, TRANSLATED
from jaxdist.run.record.run_folder import read_record

pytestmark = pytest.mark.usefixtures("standard_promotion")

JOINT = jd.Joint("shared", site=0, sites=2, initial_sites=1, min_sites=1, deadline_seconds=0.1)
PRIVACY = jd.DPSGD(epsilon=8, delta=1e-5, clip_norm=1, ledger="ledger")
LOCAL_SGD = jd.local_sgd(optax.sgd(0.1), period=2)
BASES = {
    "": {"algorithm": LOCAL_SGD},
    "joint": {"algorithm": LOCAL_SGD, "joint": JOINT},
    "privacy": {"privacy": PRIVACY},
    "plateau": {
        "optimizer": optax.inject_hyperparams(optax.sgd)(0.1),
        "keep": jd.checkpoint.Keep(best="test/error"),
    },
    "clock": {"execution": jd.Execution(clock=jd.clock.speeds([1.0, 2.0]))},
}
# A run has to take these values without a warning, and to end as an uninterrupted run with them does.
HARMLESS = {
    "steps": 12,
    "evaluate_every": 2,
    "save_every": 2,
    "report_every": 2,
    "steps_per_call": 2,
    "resident": True,
    "keep": jd.checkpoint.Keep(newest=1),
    "writers": (jd.writers.tensorboard(),),
    "schedules": {"rate": optax.constant_schedule(0.1)},
    "profile": (5, 6),
    "peak_flops": 1e12,
    "callbacks": [jd.Callback(lambda *arguments: None, every=2)],
    "evaluate_workers": False,
    "execution.accumulate": 2,
    "execution.batch_axes": None,
    "execution.reproducible": True,
    "execution.model_axes": (("fsdp", 2),),
    "execution.sharding": lambda path, shape: PartitionSpec(),
    "execution.overlap": True,
    "execution.bucket_bytes": 1,
    "execution.finite": True,
    "execution.gradient_norm": True,
    "execution.parameter_norms": True,
    "execution.learning_rate": True,
    "execution.metrics": "workers",
    "execution.spread_examples": True,
    "execution.compiler_options": {"xla_embed_ir_in_executable": True},
    "execution.allow": "split_batch",
    "execution.master_weights": False,
    "execution.memory_bytes": 1 << 33,
    "joint.folder": "moved",
    "joint.deadline_seconds": 0.2,
    "joint.min_sites": None,
    "joint.min_examples": 5,
    "joint.wait_for_restart": False,
    "joint.route": "gather",
    "joint.unencrypted": True,
    "joint.mixed_privacy": True,
    "joint.compare_outputs": False,
    "privacy.ledger": "moved",
    "privacy.total_epsilon": 9,
}
# Each of these values needs an error or a warning with the text beside it.
NOTICED = {
    "algorithm": (jd.local_sgd(optax.sgd(0.3), period=2), "0.1 then, 0.3 now"),
    "task": (make_task(loss_fn=lambda w, x, key: (jnp.mean(x @ w), {})), "the training step"),
    "workers": (4, "workers was 2 and is 4"),
    "seed": (1, "seed was 0 and is 1"),
    "stop": (jd.early_stopping("test/error", patience=1), "stop"),
    "plateau": (jd.Plateau(patience=1), "plateau was None"),
    "start": (jd.Start(make_task().init(jax.random.key(0)), step=1), "jd.Start"),
    "execution.compute_dtype": (jnp.bfloat16, "compute_dtype was None and is 'bfloat16'"),
    "execution.clock": (jd.clock.speeds([1.0, 3.0]), "clock"),
    "execution.network": (jd.network.PRESETS["tpu_v4_ici"], "network was None"),
    "joint": (JOINT, "joint was False and is True"),
    "joint.site": (1, "was 0 and is 1"),
    "joint.sites": (1, "was 2 and is 1"),
    "joint.compressor": (jd.compress.int8(), "compressor"),
    "joint.workers": (4, "workers"),
    "joint.topology": (jd.topology.ring(2), "topology"),
    "joint.quorum": (1, "quorum"),
    "joint.round_seconds": (1.0, "round_seconds"),
    "joint.weight": (2.0, "weight"),
    "joint.key_file": ("key", "key"),
    "joint.signing_key_file": ("key", "signing needs both"),
    "joint.members_file": ("key", "signing needs both"),
    "joint.continue_from": ("earlier", "is missing or empty"),
    "joint.continue_at": (2, "continue_at"),
    "privacy": (PRIVACY, "privacy was False and is True"),
    "privacy.epsilon": (7.9, "epsilon was 8.0 and is 7.9"),
    "privacy.delta": (1e-6, "delta was 1e-05 and is 1e-06"),
    "privacy.clip_norm": (2, "clip_norm was 1.0 and is 2.0"),
}
# These leave the model as it is, but make this site warn that it is alone.
HARMLESS_WITH_PARTNER = {"joint.share_metrics": True, "joint.initial_sites": 2}
ESSENTIAL = {"algorithm", "steps", "execution.accumulate", "privacy.epsilon", "joint.quorum"}


def list_fields():
    names = {field.name for field in dataclasses.fields(jd.Experiment)} - {"execution"}
    names |= {f"execution.{name}" for name in jd.Execution._fields}
    names |= {f"joint.{field.name}" for field in dataclasses.fields(jd.Joint)}
    return names | {f"privacy.{field.name}" for field in dataclasses.fields(jd.DPSGD)}


def test_each_field_has_a_class_and_a_case():
    assert {*FIELD_CLASSES} == list_fields() | {"execution.fsdp"}
    assert {*HARMLESS, *NOTICED, *HARMLESS_WITH_PARTNER, *TRANSLATED} == list_fields()


def choose_base(name):
    if name == "plateau":
        return name
    if name == "execution.network":
        return "clock"
    return name.rpartition(".")[0].replace("execution", "")


def change(name, value):
    experiment = make_experiment(**BASES[choose_base(name)])
    owner, _, attribute = name.rpartition(".")
    if owner == "execution":
        fields = {owner: experiment.execution._replace(**{attribute: value})}
    elif owner:
        fields = {owner: dataclasses.replace(getattr(experiment, owner), **{attribute: value})}
    else:
        fields = {name: value}
    if name == "workers":
        fields["task"] = make_task(value)
    return dataclasses.replace(experiment, **fields)


@pytest.fixture(autouse=True)
def _repeatable_noise(monkeypatch):
    monkeypatch.setattr(sampling, "new_secret", lambda: bytes(32))


@pytest.fixture(scope="module")
def train_base(tmp_path_factory):
    @functools.cache
    def train(base, is_finished):
        folder = tmp_path_factory.mktemp("base")
        ending = contextlib.nullcontext() if is_finished else killed_at_first_save()
        with contextlib.chdir(folder), ending:
            jd.train(make_experiment(**BASES[base]), "run", verbose=False)
        return folder

    return train


def as_cases(names):
    essential = pytest.mark.essential
    return [pytest.param(name, marks=[essential] if name in ESSENTIAL else []) for name in names]


@pytest.mark.slow
@pytest.mark.parametrize("name", as_cases(HARMLESS | HARMLESS_WITH_PARTNER))
def test_a_harmless_change_gives_the_result_of_an_uninterrupted_run(name, train_base, tmp_path):
    experiment = change(name, (HARMLESS | HARMLESS_WITH_PARTNER)[name])
    with contextlib.chdir(tmp_path), collect_warnings() as usual:
        expected = jd.train(experiment, "run", verbose=False).model
    assert not usual or name in HARMLESS_WITH_PARTNER

    for is_finished in (False, True):
        copy = shutil.copytree(
            train_base(choose_base(name), is_finished), tmp_path / str(is_finished)
        )
        with contextlib.chdir(copy), collect_warnings() as warnings:
            if HARMLESS.get(name) == "moved":
                Path("shared" if name == "joint.folder" else "ledger").rename("moved")
            model = jd.train(experiment, "run", verbose=False).model
        assert {*warnings} <= {*usual}
        np.testing.assert_allclose(model, expected, rtol=1e-5)


@pytest.mark.slow
@pytest.mark.essential
def test_a_site_that_has_sent_and_never_saved_records_a_forced_change(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with collect_warnings(), killed_at_first_save(has_saved=False):
        jd.train(make_experiment(**BASES["joint"]), "run", verbose=False)
    stream = jd.data.Stream(-X, jd.data.split.iid(64, 2, seed=0), batch_size=4, seed=0)
    changed = make_experiment(**BASES["joint"], task=make_task()._replace(stream=stream))
    with pytest.raises(jd.Refused, match="choose two new folders$"):
        jd.train(changed, "run", verbose=False)

    with collect_warnings():
        jd.train(changed, "run", resume="force", verbose=False)
    warnings = " ".join(read_record(Path("run"))["warnings"])
    assert "changed before the first checkpoint: " in warnings


@pytest.mark.slow
@pytest.mark.parametrize("name", as_cases(NOTICED))
def test_any_other_change_is_named_and_never_returns_a_finished_run(name, train_base, tmp_path):
    value, text = NOTICED[name]
    for is_finished in (False, True):
        copy = shutil.copytree(
            train_base(choose_base(name), is_finished), tmp_path / str(is_finished)
        )
        before = read_files(copy / "run")
        with contextlib.chdir(copy), collect_warnings() as messages:
            assert main.main(["key", "key"]) == 0
            try:
                jd.train(change(name, value), "run", verbose=False)
            except jd.Refused as error:
                messages.append(str(error))
                assert read_files(copy / "run") == before
            else:
                assert not is_finished
        assert text in " ".join(messages)
