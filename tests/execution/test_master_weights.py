"""Weights that arrive in 16 bits learn as they do in float32, and the user still sees their dtype."""

import cases
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from support.call_forms import in_every_form, in_every_form_with_workers
from trajectories import batch, mesh_of, problem

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion")
RATE = 2.0**-12  # A step of this size is lost on a weight of 1 in both dtypes.
ONES = np.ones((4, 2, 3), np.float32)


def slope(params, x):
    assert params["half"].dtype.itemsize == 2
    assert params["full"].dtype == jnp.float32
    return (params["half"].astype(jnp.float32) * x.mean(0)).sum() + params["full"]


def make_params(dtype=jnp.bfloat16):
    return {"half": jnp.ones(3, dtype), "full": jnp.float32(1)}


def train(trainer, state, steps=64):
    state, _ = trainer.steps(state, np.stack([ONES[: trainer.workers]] * steps))
    return state


@pytest.mark.parametrize(
    "dtype", [jnp.bfloat16, pytest.param(jnp.float16, marks=pytest.mark.medium)]
)
@pytest.mark.parametrize("master_weights", [True, False])
@in_every_form
def test_small_updates_add_up_unless_master_weights_are_off(form, dtype, master_weights):
    algorithm = jd.all_reduce(optax.sgd(RATE / 2))
    trainer = form.execute(algorithm, slope, workers=2, accumulate=2, master_weights=master_weights)
    model = trainer.readout(train(trainer, trainer.init(make_params(dtype))))
    assert model["half"].dtype == dtype
    assert model["half"].tolist() == [1 - 32 * RATE * master_weights] * 3


@pytest.mark.medium
@pytest.mark.parametrize("options", [{}, {"frozen": "bias"}, {"personal": "bias"}], ids=str)
@in_every_form_with_workers
def test_a_module_keeps_its_dtype_in_the_loss_and_in_every_model(form, options):
    def loss_fn(model, x):
        assert model.kernel.dtype == model.bias.dtype == jnp.bfloat16
        return model(x).mean()

    trainer = form.execute(
        jd.diloco(optax.sgd(RATE), optax.sgd(1.0), period=3), loss_fn, workers=2, **options
    )
    model = nnx.Linear(
        3, 1, param_dtype=jnp.bfloat16, kernel_init=nnx.initializers.ones, rngs=nnx.Rngs(0)
    )
    state = train(trainer, trainer.init(model))
    assert trainer.readout(state).kernel[...].ravel().tolist() == [1 - 64 * RATE] * 3
    assert trainer.evaluated_at(state).kernel.dtype == jnp.bfloat16


@pytest.mark.medium
@in_every_form_with_workers
def test_a_resize_keeps_what_the_readout_rounds_away(form):
    four, two = (
        form.execute(jd.local_sgd(optax.sgd(RATE), period=1), slope, workers=n) for n in (4, 2)
    )
    state, _ = jd.resize(train(four, four.init(make_params()), steps=1), four, two)
    assert two.gradient_at(state)["half"].tolist() == [[1 - RATE] * 3] * 2
    assert two.readout(state)["half"].dtype == jnp.bfloat16


@pytest.mark.medium
@in_every_form_with_workers
def test_master_weights_are_sharded_and_sent_like_float32_weights(form):
    def start(dtype):
        mesh = jd.make_mesh((2, 4), ("worker", "fsdp"))
        algorithm = jd.gossip(optax.adam(0.1), jd.topology.ring(2))
        trainer = form.execute(algorithm, lambda w, x: w.sum().astype(float), workers=2, mesh=mesh)
        state, _ = trainer.step(trainer.init(jnp.ones((64, 8), dtype)), ONES[:2])
        return [(x.dtype, x.sharding) for x in jax.tree.leaves(state)], trainer.bytes_sent(state)

    assert start(jnp.bfloat16) == start(jnp.float32)


@pytest.mark.medium
@cases.by_default(cases.FIRST_OF_FAMILIES[:2], cases.FIRST)
@in_every_form_with_workers
def test_a_checkpoint_without_master_weights_resumes_with_them(form, name, label, tmp_path):
    case, data = cases.case(name, label), problem(8)
    start = cases.start(5, jnp.bfloat16, parts=case.parts)

    def make_trainer(master_weights):
        return form.execute(
            case.make(8), cases.loss, workers=8, mesh=mesh_of(1), master_weights=master_weights
        )

    old, new = make_trainer(False), make_trainer(True)
    saved, _ = old.step(old.init(start), batch(data, 0, np.float32))
    jd.checkpoint.save(tmp_path, 1, saved)
    state = jd.checkpoint.restore(tmp_path, new.abstract_state(start)).state
    for restored, stored in zip(jax.tree.leaves(state), jax.tree.leaves(saved), strict=True):
        assert jnp.array_equal(restored, stored)
    state, _ = new.step(state, batch(data, 1, np.float32))
    assert {x.dtype for x in jax.tree.leaves(new.readout(state))} == {jnp.dtype(jnp.bfloat16)}
