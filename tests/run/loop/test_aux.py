"""What a loss reports and `jd.execute` takes can be trained, and overwrites none of a line's own numbers."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import random

import jaxdist as jd

W = 2
POINTS = {"x": np.ones((8, 3), np.float32)}
STREAM = jd.data.Stream(POINTS, jd.data.split.iid(8, W, seed=0), batch_size=4, seed=0)


def loss_with(aux):
    return lambda params, batch, key: (jnp.mean((batch["x"] @ params - 1.0) ** 2), aux)


def lines_with(aux, folder):
    """The lines of two steps with this aux, strictly as JSON."""
    measure = jd.tasks.evaluation.mean(lambda params, batch: {"error": batch["x"] @ params}, POINTS)
    task = jd.tasks.Task(
        lambda key: jnp.zeros(3), loss_with(aux), STREAM, evaluations={"test": measure}
    )
    experiment = jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(0.1)), task=task, steps=2, workers=W, writers=()
    )
    messages = []
    jd.train(experiment, folder, log=messages.append)
    text = (folder / "metrics.jsonl").read_text("utf-8")
    return [json.loads(line, parse_constant=pytest.fail) for line in text.splitlines()], messages


@pytest.mark.medium
def test_a_name_of_the_record_gets_a_prefix_and_a_value_that_is_not_finite_is_left_out(tmp_path):
    of_line = ["step", "seconds", "bytes_sent", "consensus_distance", "test/error"]
    aux = {**dict.fromkeys(of_line, 7.0), "accuracy": 0.5, "ratio": jnp.float32(jnp.nan)}
    lines, messages = lines_with(aux, tmp_path)
    assert [line["step"] for line in lines] == [1, 2]
    for line in lines:
        assert {name: line[f"aux.{name}"] for name in of_line} == dict.fromkeys(of_line, 7.0)
        assert line["accuracy"] == 0.5
        assert "ratio" not in line
        assert line["bytes_sent"] != 7.0
    assert lines[-1]["test/error"] != 7.0
    assert len([line for line in messages if "ratio is nan" in line]) == 1


@pytest.mark.slow
@pytest.mark.essential
def test_numbers_deeper_in_aux_are_recorded_and_arrays_are_not(tmp_path):
    aux = {"heads": {"left": 1.0, "map": jnp.ones(3)}, "pair": (2.0, 3.0), "nothing": None}
    line = lines_with(aux, tmp_path)[0][0]
    assert {"heads.left", "pair.0", "pair.1"} <= line.keys()
    assert not {"heads", "heads.map", "nothing", "pair"} & line.keys()


@pytest.mark.slow
@pytest.mark.essential
def test_a_complex_number_is_recorded_as_its_real_and_imaginary_part(tmp_path):
    aux = {"wave": jnp.complex64(2 - 3j), "a": 1.0, "z": 5.0}
    for line in lines_with(aux, tmp_path)[0]:
        assert {name: line.get(name) for name in ("wave.real", "wave.imag", "a", "z")} == {
            "wave.real": 2.0, "wave.imag": -3.0, "a": 1.0, "z": 5.0
        }  # fmt: skip
        assert "wave" not in line


def test_names_of_metrics_are_free_where_nothing_is_overwritten():
    aux = {"workers": 1.0, "active": 2.0, "finite": 3.0}
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), loss_with(aux), workers=W)
    _, metrics = trainer.step(trainer.init(jnp.zeros(3)), STREAM.batch(0))
    assert {name: float(metrics[name]) for name in aux} == aux


REFUSED = {
    "flag": (
        {"finite": 1.0},
        {"finite": True},
        "'finite', which is taken by what the step reports",
    ),
    "clock": (
        {"simulated_seconds": 1.0},
        {"clock": jd.clock.constant(W, seconds=1.0)},
        "'simulated_seconds', which is taken by what the step reports",
    ),
    "number": ({1: 1.0}, {}, "has the key 1: expected strings"),
    "text": ({"a": {"b": "text"}}, {}, r"aux\['a'\]\['b'\] of .* is str, which has no mean"),
    "key": ({"a": random.key(0)}, {}, r"aux\['a'\] of .* is key<fry>, which has no mean"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_aux_that_cannot_be_reported_is_rejected_before_compiling(name):
    aux, options, message = REFUSED[name]
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), loss_with(aux), workers=W, **options)
    state = trainer.init(jnp.zeros(3))
    with pytest.raises(jd.Refused, match=message):
        trainer.check(state, jax.eval_shape(lambda: STREAM.batch(0)))
