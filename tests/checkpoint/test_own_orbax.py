"""A loop that keeps its own checkpoints of Orbax restores any state that it has saved."""

import subprocess
import sys

import cases
import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import linen as nn
from flax import nnx
from stand_ins.user_meshes import BATCH, PARAMS, TENSOR_PARALLEL, loss_fn, make_mesh, place

import jaxdist as jd
from jaxdist.utils.keys import as_numpy

pytestmark = [pytest.mark.usefixtures("standard_promotion"), pytest.mark.medium]

ADAM = optax.adam(0.1)
DILOCO = jd.diloco(ADAM, optax.sgd(0.7, momentum=0.9), period=2)


def check_restores(trainer, params, batch, folder):
    """Saves after a step, restores into shapes, and compares the state and the next step."""
    state, _ = trainer.step(trainer.init(params), batch)
    with ocp.CheckpointManager(folder) as manager:
        manager.save(1, args=ocp.args.StandardSave(state))
        manager.wait_until_finished()
        restored = manager.restore(1, args=ocp.args.StandardRestore(trainer.abstract_state(params)))

    assert jax.tree.structure(restored) == jax.tree.structure(state)
    states = [trainer.step(x, batch)[0] for x in (restored, state)]
    for x, y in zip(*map(jax.tree.leaves, states), strict=True):
        np.testing.assert_array_equal(as_numpy(x), as_numpy(y), strict=True)


def make_stack(*more):
    layers = [nnx.Linear(16, 16, use_bias=False, rngs=nnx.Rngs(i)) for i in range(11)]
    return nnx.Sequential(*layers, jax.nn.relu, *more)


def module_loss(model, batch):
    return jnp.mean(model(batch["x"]) ** 2)


def make_half(dtype):
    return optax.tree.cast(PARAMS, dtype)


MODELS = {
    "a list of layers": lambda: (make_stack(), module_loss, {}),
    "dropout": lambda: (make_stack(nnx.Dropout(0.5, rngs=nnx.Rngs(0))), module_loss, {}),
    "a frozen list in a dict": lambda: (
        {"stack": make_stack(), **PARAMS},
        lambda x, batch: loss_fn(x, batch) + module_loss(x["stack"], batch),
        {"frozen": "stack"},
    ),
    "boxes": lambda: (
        {name: nn.Partitioned(x, names=(None, None)) for name, x in PARAMS.items()},
        lambda x, batch: loss_fn(nn.unbox(x), batch),
        {},
    ),
    "master weights": lambda: (make_half(jnp.bfloat16), loss_fn, {}),
    "a loss scale": lambda: (PARAMS, loss_fn, {"compute_dtype": jnp.float16}),
    "explicit axes": lambda: (
        place(PARAMS, make_mesh("explicit"), TENSOR_PARALLEL),
        loss_fn,
        {"mesh": make_mesh("explicit")},
    ),
}


@pytest.mark.parametrize("name", MODELS)
@pytest.mark.parametrize("worker_axis", [None, "data"])
def test_the_state_of_any_model_comes_back(name, worker_axis, tmp_path):
    params, loss, options = MODELS[name]()
    algorithm = DILOCO if worker_axis else jd.all_reduce(ADAM)
    trainer = jd.execute(algorithm, loss, worker_axis=worker_axis, **options)
    check_restores(trainer, params, BATCH, tmp_path)


@pytest.mark.parametrize(
    ("algorithm", "options"),
    [
        (jd.sharded_all_reduce(optax.contrib.muon(0.1)), {}),
        (jd.averaged(DILOCO, decay=0.9), {"personal": "up"}),
        (DILOCO, {"clock": jd.clock.constant(8)}),
        (jd.federated(jd.privacy.clipped(optax.sgd(0.1), norm=1.0), local_steps=2), {}),
    ],
    ids=["muon", "ema", "clock", "privacy"],
)
def test_the_state_of_any_feature_comes_back(algorithm, options, tmp_path):
    check_restores(
        jd.execute(algorithm, loss_fn, worker_axis="data", **options), PARAMS, BATCH, tmp_path
    )


@cases.by_default(cases.FIRST_OF_FAMILIES, cases.ALL)
def test_the_state_of_any_algorithm_comes_back(name, label, tmp_path):
    case = cases.case(name, label)
    params = cases.start(parts=case.parts)
    batch = {"A": np.tile(np.eye(5, dtype=np.float32), (8, 1, 1)), "b": BATCH["x"][:8, :5]}
    check_restores(jd.execute(case.make(8), cases.loss, workers=8), params, batch, tmp_path)


@pytest.mark.slow
def test_a_program_without_a_trainer_reads_such_a_checkpoint(tmp_path):
    state = jd.execute(jd.all_reduce(ADAM), module_loss).init(make_stack())
    with ocp.StandardCheckpointer() as checkpointer:
        checkpointer.save(tmp_path / "state", state)
    program = (
        "import sys, orbax.checkpoint as ocp;"
        "tree = ocp.StandardCheckpointer().metadata(sys.argv[1]).item_metadata.tree;"
        "assert tree['shared']['params']['layers']['10']['kernel']['value'].shape == (16, 16)"
    )
    subprocess.run([sys.executable, "-c", program, tmp_path / "state"], check=True)
