"""A run holds frozen weights once, and evaluates and samples as it steps: on the mesh, in microbatches."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample

import jaxdist as jd
from jaxdist.errors import NoMemory
from jaxdist.execution.frozen import has_other_frozen
from jaxdist.execution.one_model import wrap_in_mesh
from jaxdist.models.attention import attend
from jaxdist.run import memory
from jaxdist.storage.metric_records import stream_metrics
from jaxdist.tasks.perplexity import perplexity

X = np.random.default_rng(0).normal(size=(16, 8)).astype(np.float32)
BASE = np.random.default_rng(1).normal(size=(8, 6)).astype(np.float32) / 8


def losses(params, x):
    return (x @ params["base"] @ params["head"] - 1) ** 2


def loss(params, x, key):
    return losses(params, x).mean(), {}


def buffers(x):
    return [shard.data.unsafe_buffer_pointer() for shard in x.addressable_shards]


def experiment_of(test, *, base=BASE, samples=None, **options):
    task = jd.tasks.Task(
        init=lambda key: {"base": base, "head": jnp.ones(6)},
        loss_fn=loss,
        stream=jd.data.Stream(X, np.arange(16).reshape(2, 8), batch_size=8, seed=0),
        evaluations={"test": test},
        frozen=("base",),
        samples=samples,
    )
    algorithm = jd.local_sgd(optax.sgd(0.1), period=2)
    options = {"steps": 3, "writers": (), **options}
    return jd.Experiment(algorithm=algorithm, task=task, workers=2, **options)


@pytest.mark.parametrize("share", [True, False])
def test_frozen_arrays_are_shared_only_on_request_and_survive_steps(share):
    mesh = jd.make_mesh((1,), ("worker",), devices=jax.devices()[:1])
    trainer = jd.execute(
        jd.all_reduce(optax.sgd(0.1)), loss, workers=2, mesh=mesh, frozen=("base",)
    )
    base = jnp.asarray(BASE)
    state = trainer.init({"base": base, "head": np.ones(6, np.float32)}, share_frozen=share)
    first = trainer.readout(state, share_frozen=share)
    state, _ = trainer.step(state, X.reshape(2, 8, 8))
    state, _ = trainer.steps(state, X.reshape(1, 2, 8, 8))
    last = trainer.readout(state, share_frozen=True)
    assert (buffers(last["base"]) == buffers(base)) == share
    assert (buffers(last["base"]) == buffers(first["base"])) == share
    np.testing.assert_array_equal(first["base"], BASE)
    features, head = np.float64(X) @ BASE, np.ones(6)
    for _ in range(2):
        head -= 0.1 * 2 * features.T @ (features @ head - 1) / 16
    np.testing.assert_allclose(last["head"], head, rtol=1e-5)


@pytest.mark.slow
@pytest.mark.essential
def test_a_sharded_run_evaluates_microbatches_on_its_mesh_with_the_tasks_own_weights(tmp_path):
    mesh = jd.make_mesh((2, 2), ("worker", "fsdp"), devices=jax.devices()[:4])
    base = jax.device_put(BASE, jax.NamedSharding(mesh, jax.P("fsdp", None)))
    traces, is_shared = set(), []

    def noting(params, x):
        inside = jax.sharding.get_abstract_mesh()
        traces.add((len(x), inside.manual_axes))
        return losses(params, x)

    def samples(params, key):
        is_shared.append(buffers(params["base"]) == buffers(base))
        return {}

    start = {"base": base, "head": np.ones(6, np.float32)}
    test = perplexity(noting, X[:9] + 1, batch_size=7, before=lambda: start)
    how = jd.Execution(
        accumulate=2,
        model_axes=(("fsdp", 2),),
        sharding={"base": jax.P("fsdp", None), "head": jax.P()},
    )
    made = experiment_of(
        test._replace(training_batch_size=8), base=base, samples=samples, execution=how
    )
    outcome = jd.train(made, tmp_path, log=lambda line: None)
    # The checks trace the first batch as it is given. The last microbatch is padded from one row to two.
    assert traces - {(7, ())} == {(4, ("worker",)), (2, ("worker",))}
    for name, head in ("perplexity", outcome.params["head"]), ("perplexity_before", np.ones(6)):
        expected = np.exp(np.mean((np.float64(X[:9] + 1) @ BASE @ np.asarray(head) - 1) ** 2))
        assert outcome.last[f"test/{name}"] == pytest.approx(expected, rel=1e-5)
    assert is_shared == [True]


@pytest.mark.slow
@pytest.mark.essential
def test_an_evaluation_without_memory_costs_no_step(tmp_path, monkeypatch):
    has_memory = [False]

    def errors(params, x):
        if not (has_memory[0] or jax.sharding.get_abstract_mesh().empty):
            raise jax.errors.JaxRuntimeError("RESOURCE_EXHAUSTED: 9 GB")
        return {"error": losses(params, x)}

    test = jd.tasks.evaluation.mean(errors, X, better="lower")
    made, lines = experiment_of(test, steps=6, evaluate_every=3, save_every=100), []
    with pytest.raises(
        NoMemory, match="step 3 is saved, but its evaluation ran out of memory .*9 GB"
    ):
        jd.train(made, tmp_path, log=lines.append)
    monkeypatch.setattr(memory, "SMALL_BYTES", 0)
    with pytest.raises(NoMemory, match="no step was taken"):
        jd.train(made, tmp_path, log=lines.append)
    has_memory[0] = True
    assert jd.train(made, tmp_path, log=lines.append).last["step"] == 6
    assert sum(line.startswith("resuming: step 3") for line in lines) == 2
    assert [record["step"] for record in stream_metrics(tmp_path)] == [1, 2, 3, 4, 5, 6]


@pytest.mark.medium
@pytest.mark.parametrize("is_same", sample([True, False]))
@pytest.mark.filterwarnings("ignore:changed after step 2. the initial parameters")
@pytest.mark.filterwarnings("ignore:the frozen weights come from")
def test_a_resumed_run_shares_the_tasks_weights_only_if_they_are_the_stored_ones(
    tmp_path, monkeypatch, is_same
):
    monkeypatch.setattr(memory, "SMALL_BYTES", 0)
    test, seen, lines = perplexity(losses, X, batch_size=16), [], []
    jd.train(experiment_of(test, steps=2), tmp_path, log=lines.append)
    base = jnp.asarray(BASE if is_same else BASE + 1)
    longer = experiment_of(
        test, base=base, samples=lambda params, key: seen.append(params["base"]) or {}
    )
    jd.train(longer, tmp_path, resume="force", log=lines.append)
    np.testing.assert_array_equal(seen[0], BASE)
    assert (buffers(base)[0] in buffers(seen[0])) == is_same


@pytest.mark.medium
def test_a_start_that_saved_no_step_leaves_no_frozen_weights_behind(tmp_path):
    test = perplexity(losses, X, batch_size=16)
    with pytest.raises(FloatingPointError):
        jd.train(experiment_of(test, base=BASE * 1e30), tmp_path, log=lambda line: None)
    outcome = jd.train(experiment_of(test), tmp_path, log=lambda line: None)
    np.testing.assert_array_equal(outcome.params["base"], BASE)


def test_a_transformer_that_cannot_be_evaluated_on_its_mesh_says_what_it_loses():
    def metric(x):
        jax.debug.print("evaluating")
        return attend(x, x, x, causal=True)

    def trace(*shape):
        mesh = jd.make_mesh(shape, ("worker", "fsdp"), devices=jax.devices()[:2])
        jax.eval_shape(wrap_in_mesh(metric, mesh), X.reshape(2, 8, 2, 4))

    trace(2, 1)
    with pytest.warns(UserWarning, match="without sharded activations.* it calls the host"):
        trace(1, 2)


def test_frozen_keys_and_empty_arrays_do_not_make_a_model_another_one():
    def make(*, weight, seed):
        frozen = {
            "empty": jnp.zeros((0, 2)),
            "key": jax.random.key(seed),
            "weight": jnp.full(2, weight),
        }
        return {"base": frozen, "w": jnp.zeros(2)}

    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), loss, workers=2, frozen="base")
    state = trainer.init(make(weight=1.0, seed=0))
    assert not has_other_frozen(jax.tree.leaves(make(weight=1.0, seed=1)["base"]), state)
    assert has_other_frozen(jax.tree.leaves(make(weight=2.0, seed=0)["base"]), state)
