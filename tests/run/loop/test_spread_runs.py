"""A run whose examples are spread has the metrics of one whose are not, and resumes as the other."""

import dataclasses
from unittest import mock

import jax
import numpy as np
import optax
import pytest
from support.second_runs import killed_at_first_save, make_experiment

import jaxdist as jd
from jaxdist.storage.metric_records import read_metrics
from jaxdist.tasks.language_modeling import text_samples

pytestmark = pytest.mark.usefixtures("standard_promotion")


@pytest.mark.medium
def test_a_run_names_the_option_for_idle_devices_only_if_some_are(tmp_path, capsys):
    experiment = make_experiment(steps=1)
    jd.train(experiment, tmp_path / "idle")
    output = capsys.readouterr().out
    assert "6 of 8 devices are idle; to use them, write spread_examples=True" in output

    spread = dataclasses.replace(experiment, execution=jd.Execution(spread_examples=True))
    jd.train(spread, tmp_path / "spread")
    output = capsys.readouterr().out
    assert "2 workers on 8 x cpu" in output
    assert "idle" not in output


def make_language_experiment(**options):
    # The tiles of the loss depend on the tokens of a device, and must not count as a change of the run.
    model = jd.models.Llama(vocabulary=8320, layers=1, heads=1, kv_heads=1, width=8, hidden=8)
    task = jd.tasks.text(2, model=model, context=8, batch_size=4, test_windows=4)
    return jd.Experiment(
        algorithm=jd.diloco(optax.adam(0.01), optax.sgd(0.7), period=2),
        task=task._replace(samples=None),
        steps=4,
        workers=2,
        save_every=2,
        writers=(),
        execution=jd.Execution(**options),
    )


@pytest.mark.slow
@pytest.mark.essential
def test_a_language_model_resumes_on_more_devices_with_the_same_losses(tmp_path):
    jd.train(make_language_experiment(), tmp_path / "whole")
    with killed_at_first_save():
        jd.train(make_language_experiment(), tmp_path / "resumed")
    jd.train(make_language_experiment(spread_examples=True), tmp_path / "resumed")

    whole, resumed = (read_metrics(tmp_path / name) for name in ("whole", "resumed"))
    for name in ("loss", "test/perplexity"):
        values = [[x[name] for x in lines if name in x] for lines in (whole, resumed)]
        assert values[0]
        np.testing.assert_allclose(*values, rtol=1e-5)


@pytest.mark.medium
def test_one_device_writes_the_sample_of_a_replicated_model():
    def model(params, tokens):
        return params["table"][tokens]

    params = {"table": np.zeros((256, 256), np.float32)}
    task = jd.tasks.text(2, model=model, params=params, context=2)
    trainer = jd.execute(
        jd.all_reduce(optax.sgd(0.1)), task.loss_fn, workers=2, spread_examples=True
    )
    readout = trainer.readout(trainer.init(task.init(jax.random.key(0))))
    with mock.patch.object(text_samples, "on_mesh_of", wraps=text_samples.on_mesh_of) as compiled:
        assert task.samples(readout, jax.random.key(0))["text"]
    assert [len(x.devices()) for x in jax.tree.leaves(compiled.call_args.args[0])] == [1]
