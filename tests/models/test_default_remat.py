"""By default the decoders recompute cheap operations, which saves memory and changes no run."""

import contextlib
import json
from unittest import mock

import jax
import numpy as np
import optax
import pytest
from flax import linen as nn
from support.second_runs import killed_at_first_save

import jaxdist as jd
from jaxdist.models import decoder
from jaxdist.run.identity.fingerprint import DEFAULT_REMAT, NAMED_ARRAYS
from jaxdist.run.record import run_folder

pytestmark = pytest.mark.usefixtures("standard_promotion")

SIZES = {"vocabulary": 32, "context": 64, "layers": 16, "heads": 1, "width": 64}
MODELS = {"gpt": jd.models.GPT(**SIZES), "llama": jd.models.Llama(**SIZES, kv_heads=1, hidden=192)}
TOKENS = np.random.default_rng(0).integers(0, 32, (8, 64), np.int32)


def plain_scan():
    return mock.patch.object(nn, "remat", lambda block, **_: block)


@pytest.mark.parametrize(
    "name",
    [pytest.param("llama", marks=pytest.mark.medium), pytest.param("gpt", marks=pytest.mark.slow)],
)
def test_the_gradient_needs_half_the_memory_and_no_further_product(name):
    model = MODELS[name]
    params = jax.eval_shape(model.init, jax.random.key(0), TOKENS)
    sizes = []
    products = []
    for context in (contextlib.nullcontext(), plain_scan()):
        with context:
            lowered = jax.jit(jax.grad(lambda x: model.apply(x, TOKENS).sum())).lower(params)
        sizes.append(lowered.compile().memory_analysis().temp_size_in_bytes)
        products.append(lowered.as_text().count("stablehlo.dot_general"))
    assert sizes[0] <= sizes[1] / 2
    assert products[0] == products[1]


def make_experiment(rate=0.01):
    model = MODELS["llama"].clone(layers=2)
    task = jd.tasks.Task(
        init=lambda key: jax.jit(model.init)(key, TOKENS),
        loss_fn=lambda params, batch, key: (model.apply(params, batch).var(), {}),
        stream=jd.data.Stream(TOKENS, [np.arange(8)], batch_size=2, seed=0),
    )
    gram = optax.stateless_with_tree_map(lambda x, _: x @ (x.T @ x) if x.ndim == 2 else x)
    algorithm = jd.all_reduce(optax.chain(gram, optax.sgd(rate)))
    return jd.Experiment(
        algorithm=algorithm, task=task, steps=4, workers=1, save_every=2, writers=()
    )


@pytest.mark.slow
def test_a_run_from_before_the_policy_is_the_same_run(tmp_path):
    with plain_scan(), killed_at_first_save():
        jd.train(make_experiment(), tmp_path)
    file = tmp_path / run_folder.RECORD
    record = json.loads(file.read_text())
    del record["fingerprint"][DEFAULT_REMAT]
    file.write_text(json.dumps(record))

    messages = []
    jd.train(make_experiment(), tmp_path, log=messages.append)
    assert not [message for message in messages if "changed" in message]
    assert not {"changes", "adjustments"} & json.loads(file.read_text()).keys()

    file.write_text(json.dumps(record))
    with pytest.raises(jd.Refused, match="another experiment"):
        jd.train(make_experiment(rate=0.02), tmp_path)


@pytest.mark.slow
def test_a_run_from_before_the_names_of_the_projections_is_the_same_run(tmp_path):
    with mock.patch.object(decoder, "checkpoint_name", lambda x, name: x), killed_at_first_save():
        jd.train(make_experiment(), tmp_path)
    file = tmp_path / run_folder.RECORD
    record = json.loads(file.read_text())
    del record["fingerprint"][NAMED_ARRAYS]
    file.write_text(json.dumps(record))

    jd.train(make_experiment(), tmp_path)
    resumed = json.loads(file.read_text())
    assert not {"changes", "adjustments"} & resumed.keys()
    assert resumed["fingerprint"]["step"] != record["fingerprint"]["step"]
