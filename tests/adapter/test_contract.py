"""Any model in, the same model out: every kind of model, in every use, equals its own library's training."""

import sys

import jax
import numpy as np
import pytest
import runs
from jax.sharding import PartitionSpec
from safetensors.numpy import load_file
from stand_ins import model_kinds
from stand_ins.model_kinds import OPTIMIZER, STEPS, WORKERS, X, assert_is, kind_of, predictions
from support import joint_jobs

import jaxdist as jd
from jaxdist.cli.main import main
from jaxdist.execution.sharding.state_sharding import default_mesh

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("standard_promotion", "free_ranks"),
    pytest.mark.filterwarnings("ignore:the model's sharding annotations name the axes"),
]
each_kind = pytest.mark.parametrize("name", model_kinds.CASES)
IN_CI = [("nnx with all", True), ("equinox", False), ("haiku", False)]


def case_of(kind, frozen):
    (name,) = kind.values
    marks = [*kind.marks, pytest.mark.essential] if (name, frozen) in IN_CI else kind.marks
    return pytest.param(name, frozen, marks=marks)


@pytest.fixture
def free_ranks():
    with jax.numpy_rank_promotion("allow"):
        yield


def trained(name, start, *, frozen=False, **options):
    kind = kind_of(name)
    named = {"mutable": kind.mutable, "frozen": kind.frozen if frozen else ()}
    trainer = jd.execute(jd.all_reduce(OPTIMIZER), kind.loss, workers=WORKERS, **named, **options)
    state = trainer.init(start)
    for batch in X:
        state, _ = trainer.step(state, batch)
    return trainer, state


@each_kind
def test_any_model_trains_and_is_evaluated(name):
    kind = kind_of(name)
    start = kind.init(model_kinds.key())
    before = model_kinds.arrays(start)
    trainer, state = trained(name, start, mesh=default_mesh(WORKERS, jax.devices()[:1]))
    assert_is(trainer.readout(state), name)
    result = trainer.evaluate(state, kind.predict, X[0, 0])
    np.testing.assert_allclose(result.readout, predictions(name), rtol=1e-4, atol=1e-5)
    np.testing.assert_equal(model_kinds.arrays(start), before)


@each_kind
def test_any_model_takes_mixed_precision_and_accumulation_without_a_warning(name):
    kind, options = kind_of(name), {"compute_dtype": jax.numpy.bfloat16, "accumulate": 2}
    trainer = jd.execute(
        jd.all_reduce(OPTIMIZER), kind.loss, workers=WORKERS, mutable=kind.mutable, **options
    )
    state = trainer.abstract_state(kind.init(model_kinds.key()))
    trainer.check(state, X[0])
    new, _ = jax.eval_shape(trainer.compiled, state, X[0])
    assert [x.dtype for x in jax.tree.leaves(new)] == [x.dtype for x in jax.tree.leaves(state)]


@each_kind
def test_a_subtree_is_frozen_while_it_is_sharded(name):
    def optimizer(path, shape):
        return PartitionSpec("fsdp") if shape == (model_kinds.D,) * 2 else PartitionSpec()

    def start():
        return kind_of(name).init(model_kinds.key())

    mesh = jax.make_mesh((WORKERS, 2), ("worker", "fsdp"))
    trainer, state = trained(name, start, frozen=True, mesh=mesh, sharding=optimizer)
    model = trainer.readout(state)
    assert_is(model, name, frozen=True)
    matrices = [x for x in jax.tree.leaves(state.shared) if x.shape == (model_kinds.D,) * 2]
    assert matrices
    assert all(2 * x.addressable_shards[0].data.size == x.size for x in matrices)


@pytest.mark.parametrize(
    ("name", "frozen"),
    [case_of(kind, frozen) for kind in model_kinds.CASES for frozen in (False, True)],
)
def test_a_run_is_resumed_loaded_and_exported(name, frozen, tmp_path):
    run, lines, init = tmp_path / "run", [], kind_of(name).init
    jd.train(model_kinds.experiment(name, frozen=frozen, steps=STEPS // 2), run, log=str)
    outcome = jd.train(model_kinds.experiment(name, frozen=frozen), run, log=lines.append)
    assert any(line.startswith(f"resuming: step {STEPS // 2}") for line in lines)
    (counts,) = (line for line in lines if line.startswith("parameters: "))
    has_constants = name in ("equinox", "linen with unnamed state")  # integers, and a sown value
    assert (frozen or has_constants) is not (" 0 frozen" in counts)
    expected = predictions(name, frozen=frozen)
    (reported,) = (float(line.split()[1]) for line in lines if line.startswith("output "))
    for output in (reported, outcome.last["train/output"]):
        np.testing.assert_allclose(output, expected.sum(-1).mean(), rtol=1e-4, atol=1e-5)
    assert_is(outcome.model, name, frozen=frozen)
    assert_is(jd.load_model(run, like=init(jax.random.key(1))).params, name, frozen=frozen)

    for target in ("folder", "model.safetensors"):
        assert main(["export", str(run), "--to", str(tmp_path / target)]) == 0
    exported = jd.load_model(tmp_path / "folder", like=init)
    assert_is(exported.params, name, frozen=frozen)
    np.testing.assert_allclose(exported.predict(X[0, 0]), expected, rtol=1e-4, atol=1e-5)
    weights = load_file(tmp_path / "model.safetensors")
    assert sorted(x.tobytes() for x in weights.values()) == sorted(
        np.asarray(x).tobytes() for x in exported.data
    )


@each_kind
def test_two_sites_train_any_model(name, tmp_path):
    def site(job):
        made = model_kinds.experiment(name, joint=jd.Joint(tmp_path / "joint", site=job, sites=2))

        def train():
            with jax.numpy_dtype_promotion("standard"), jax.numpy_rank_promotion("allow"):
                return jd.train(made, tmp_path / str(job), log=str).model

        return train

    for model in joint_jobs.together(site(0), site(1)):
        assert_is(model, name)


SCRIPT = """
import sys
sys.path.insert(0, sys.argv[1])
import jaxdist as jd

jd.processes.initialize()
import jax, numpy as np
from stand_ins import model_kinds

name, folder = sys.argv[2:]
model = jd.train(model_kinds.experiment(name), folder + "/run").model
np.savez(f"{folder}/{jax.process_index()}.npz", **model_kinds.arrays(model))
"""


@pytest.mark.processes
@each_kind
def test_two_processes_train_any_model_and_both_get_the_result(name, tmp_path):
    kind_of(name)  # skips it if its library is missing
    (script := tmp_path / "train.py").write_text(SCRIPT)
    given = str(script), str(runs.ROOT / "tests"), name, str(tmp_path)
    code, _, err = runs.ended(runs.start("launch", "--", sys.executable, *given))
    assert code == 0, err
    for process in range(2):
        model_kinds.assert_arrays(dict(np.load(tmp_path / f"{process}.npz")), name)
