"""An experiment that names no workers gives the model of the loop with the same arguments."""

import contextlib
import dataclasses
import json
import textwrap

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import jaxdist as jd
from jaxdist.cli.main import main
from jaxdist.run.mesh_layout import lay_out
from jaxdist.run.site_experiment import share_of_site

RNG = np.random.default_rng(0)
EXAMPLES = RNG.normal(size=(96, 8)).astype(np.float32)
PARAMS = {
    "up": RNG.normal(0, 0.3, (8, 16)).astype(np.float32),
    "down": RNG.normal(0, 0.3, (16, 8)).astype(np.float32),
}
SPECS = {"up": P(None, "model"), "down": P("model")}
SGD = optax.sgd(0.01)
DILOCO = jd.diloco(SGD, optax.sgd(0.7, momentum=0.5), period=2)
STEPS = 4


def make_mesh(sizes, kind=AxisType.Auto):
    devices = jax.devices()[: np.prod([*sizes.values()])]
    return jax.make_mesh((*sizes.values(),), (*sizes,), (kind,) * len(sizes), devices=devices)


def summed_loss(params, x):
    return jnp.sum((jnp.tanh(x @ params["up"]) @ params["down"] - x) ** 2) / 8


def constrained_loss(params, x):
    hidden = jax.lax.with_sharding_constraint(jnp.tanh(x @ params["up"]), P("data", "model"))
    return jnp.sum((hidden @ params["down"] - x) ** 2) / 8


def typed_loss(params, x):
    hidden = jnp.tanh(jnp.dot(x, params["up"], out_sharding=P("data", "model")))
    y = jnp.dot(hidden, params["down"], out_sharding=P("data"))
    return jnp.sum((y - jax.sharding.reshard(x, P("data"))) ** 2) / 8


def place(key=None):
    return jax.device_put(PARAMS, SPECS)


def place_on_named_mesh(key=None):
    mesh = make_mesh({"data": 4, "model": 2})
    return jax.device_put(PARAMS, {name: NamedSharding(mesh, x) for name, x in SPECS.items()})


def make_experiment(algorithm=DILOCO, loss=summed_loss, init=lambda key: PARAMS, **options):
    def measure(params, x):
        return {"loss": jnp.full(len(x), loss(params, x))}

    evaluations = {"test": jd.tasks.evaluation.mean(measure, EXAMPLES[:32] + 1, better="lower")}
    stream = jd.data.Stream(EXAMPLES, batch_size=32)
    task = jd.tasks.Task(init=init, loss_fn=loss, stream=stream, evaluations=evaluations)
    options = {"steps": STEPS, "writers": (), **options}
    return jd.Experiment(algorithm=algorithm, task=task, **options)


def train_in_loop(experiment, **form):
    task = experiment.task
    trainer = jd.execute(experiment.algorithm, task.loss_fn, **form)
    state = trainer.init(task.init(jax.random.key(0)))
    for step in range(experiment.steps):
        state, _ = trainer.step(state, task.stream.batch(step))
    return trainer.readout(state)


def assert_same_model(model, expected):
    for x, y in zip(jax.tree.leaves(model), jax.tree.leaves(expected), strict=True):
        np.testing.assert_allclose(x, y, atol=2e-6)


def read_fields(folder):
    return json.loads((folder / "experiment.json").read_text())["fields"]


ALL_REDUCE = jd.all_reduce(SGD)
TWO_AXES = {"data": 4, "model": 2}
DATA = {"worker_axis": "data"}
CASES = {
    "plain": (None, ALL_REDUCE, summed_loss, None, {}),
    "axis": (None, ALL_REDUCE, summed_loss, None, DATA),
    "diloco": (None, DILOCO, summed_loss, None, DATA),
    "two of fsdp": (None, DILOCO, summed_loss, None, {"worker_axis": "fsdp", "workers": 2}),
    "mesh": (TWO_AXES, ALL_REDUCE, constrained_loss, place, {}),
    "mesh and axis": (TWO_AXES, DILOCO, constrained_loss, place, DATA),
    "named mesh": (TWO_AXES, DILOCO, constrained_loss, place_on_named_mesh, DATA),
    "last axis": ({"model": 2, "data": 4}, DILOCO, constrained_loss, place, DATA),
    "shared devices": (TWO_AXES, DILOCO, constrained_loss, place, {**DATA, "workers": 8}),
    "halves": (TWO_AXES, ALL_REDUCE, constrained_loss, place, {**DATA, "workers": 2}),
    "explicit": (TWO_AXES, ALL_REDUCE, typed_loss, place, {}),
    "explicit and axis": (TWO_AXES, DILOCO, typed_loss, place, DATA),
    "axis named worker": ({"worker": 4, "model": 2}, DILOCO, summed_loss, place, {}),
}
ALWAYS = "plain", "axis", "mesh and axis", "explicit"


@pytest.mark.parametrize(
    "name",
    [pytest.param(x, marks=pytest.mark.medium if x in ALWAYS else pytest.mark.slow) for x in CASES],
)
def test_a_run_gives_the_model_of_its_loop(name, tmp_path):
    sizes, algorithm, loss, init, form = CASES[name]
    kind = AxisType.Explicit if loss is typed_loss else AxisType.Auto
    seen = []

    def look(model, step):
        seen.append(model["up"].sharding)
        return {"loss": loss(model, EXAMPLES[:32])}

    with jax.set_mesh(make_mesh(sizes, kind)) if sizes else contextlib.nullcontext():
        callbacks = [jd.Callback(look, every=STEPS)]
        init = init or (lambda key: PARAMS)
        experiment = make_experiment(algorithm, loss, init, callbacks=callbacks, **form)
        outcome = jd.train(experiment, tmp_path, verbose=False)
        expected = train_in_loop(experiment, **form)
        test_loss = loss(expected, EXAMPLES[:32] + 1)
        assert_same_model(outcome.model, expected)

    np.testing.assert_allclose(outcome.last["test/loss"], test_loss, rtol=1e-5)
    if sizes:
        assert seen[0].shard_shape((8, 16)) == (8, 8)


@pytest.mark.medium
def test_dropout_and_batch_statistics_of_a_plain_run_are_those_of_its_loop(tmp_path):
    def init(key):
        rngs = nnx.Rngs(0)
        layers = nnx.Linear(8, 8, rngs=rngs), nnx.BatchNorm(8, rngs=rngs)
        return nnx.Sequential(*layers, nnx.Dropout(0.5, rngs=rngs))

    def loss(model, x, key):
        return jnp.mean((model(x + jax.random.normal(key, x.shape)) - x) ** 2)

    task = jd.tasks.Task(init=init, loss_fn=loss, stream=jd.data.Stream(EXAMPLES, batch_size=32))
    experiment = jd.Experiment(algorithm=ALL_REDUCE, task=task, steps=STEPS, writers=())
    model = jd.train(experiment, tmp_path, verbose=False).model
    kinds = nnx.Any(nnx.Param, nnx.BatchStat)
    assert_same_model(nnx.state(model, kinds), nnx.state(train_in_loop(experiment), kinds))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "form", "workers"),
    [pytest.param(DILOCO, DATA, 4, marks=pytest.mark.essential), (ALL_REDUCE, {}, 1)],
)
@pytest.mark.parametrize("devices", [2, pytest.param(8)])
def test_a_run_keeps_its_workers_on_another_mesh(algorithm, form, workers, devices, tmp_path):
    with jax.set_mesh(make_mesh({"data": 4})):
        jd.train(make_experiment(algorithm, steps=2, **form), tmp_path, verbose=False)
        expected = train_in_loop(make_experiment(algorithm), **form)

    experiment = make_experiment(algorithm, **form)
    with jax.set_mesh(make_mesh({"data": devices})):
        outcome = jd.train(experiment, tmp_path, verbose=False)
    assert_same_model(outcome.model, expected)
    assert read_fields(tmp_path)["workers"] == workers


@pytest.mark.slow
@pytest.mark.essential
def test_a_config_sets_its_own_mesh(tmp_path, capsys):
    source = """
        import jax
        from tests.run import test_runs_without_workers as module

        jax.set_mesh(module.make_mesh(module.TWO_AXES))

        def experiment(*, steps: int = 4):
            loss = module.constrained_loss
            return module.make_experiment(loss=loss, init=module.place, steps=steps, worker_axis="data")
    """
    config = tmp_path / "config.py"
    config.write_text(textwrap.dedent(source))
    folder = str(tmp_path / "run")
    assert main(["check", str(config)]) == 0
    assert main(["train", str(config), "--workdir", folder, "--steps", "2"]) == 0
    assert main(["train", str(config), "--workdir", folder]) == 0
    assert main(["eval", folder]) == 0
    assert main(["export", folder, "--to", str(tmp_path / "model.safetensors")]) == 0
    assert jax.sharding.get_abstract_mesh().empty

    with jax.set_mesh(make_mesh(TWO_AXES)):
        expected = train_in_loop(make_experiment(loss=constrained_loss, init=place), **DATA)
    assert_same_model(jd.load_model(folder).params, expected)


@pytest.mark.medium
def test_simulated_workers_share_a_global_stream(tmp_path):
    experiment = make_experiment(workers=4)
    task = experiment.task._replace(check=lambda x: np.testing.assert_equal(x.shape, (32, 8)))
    outcome = jd.train(dataclasses.replace(experiment, task=task), tmp_path, verbose=False)
    assert_same_model(outcome.model, train_in_loop(experiment, worker_axis="data", workers=4))


@pytest.mark.medium
def test_a_stream_with_an_axis_of_workers_gives_their_number(tmp_path):
    experiment = jd.Experiment(algorithm=DILOCO, task=jd.tasks.digits(4), steps=2, writers=())
    jd.train(experiment, tmp_path, verbose=False)
    assert read_fields(tmp_path)["workers"] == 4


@pytest.mark.medium
def test_a_private_run_samples_from_a_global_stream(tmp_path):
    privacy = jd.DPSGD(epsilon=3, delta=1e-5, clip_norm=1, ledger=tmp_path / "ledger.json")
    experiment = make_experiment(ALL_REDUCE, privacy=privacy)
    experiment = dataclasses.replace(experiment, task=experiment.task._replace(evaluations={}))
    assert jd.train(experiment, tmp_path / "run", verbose=False).finished
    status = json.loads((tmp_path / "run" / "privacy.json").read_text())
    assert (status["records"], status["mechanisms"][0]["sampling_rate"]) == (
        96,
        pytest.approx(1 / 3),
    )


class StreamWithoutWorkers:
    def batch(self, step):
        return EXAMPLES.reshape(4, -1, 8)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "diloco needs workers here.*write worker_axis='data'"),
        (
            {"worker_axis": "data", "workers": 3},
            "3 workers cannot share evenly; write batch_size=33",
        ),
        ({"mesh": make_mesh({"x": 2}), "worker_axis": "data"}, "the mesh has the axes"),
        ({"mesh": make_mesh({"x": 2}), "workers": 2}, "write worker_axis='x'"),
        (
            {"mesh": make_mesh({"x": 2}), "worker_axis": "x"}
            | {"execution": jd.Execution(model_axes=(("fsdp", 2),))},
            "leave out model_axes",
        ),
    ],
)
def test_an_experiment_whose_workers_are_unclear_is_rejected(options, message, tmp_path):
    with pytest.raises(jd.Refused, match=message):
        jd.train(make_experiment(**options), tmp_path / "run", verbose=False)
    assert not (tmp_path / "run").exists()


def test_workers_alone_do_not_take_the_batches_of_a_loader_for_global_ones():
    stream = jd.data.from_iterable(lambda epoch: EXAMPLES.reshape(6, 4, 4, 8))
    task = jd.tasks.Task(init=lambda key: PARAMS, loss_fn=summed_loss, stream=stream)
    with pytest.raises(jd.Refused, match="write worker_axis='data', workers=4"):
        jd.Experiment(algorithm=DILOCO, task=task, steps=2, workers=4)
    experiment = jd.Experiment(algorithm=DILOCO, task=task, steps=2, workers=4, **DATA)
    assert lay_out(experiment).task.stream.workers == 4


def test_a_users_stream_must_say_whether_it_has_an_axis_of_workers():
    task = make_experiment().task._replace(stream=StreamWithoutWorkers())
    with pytest.raises(jd.Refused, match="give it the attribute workers = 4"):
        jd.Experiment(algorithm=DILOCO, task=task, steps=2, workers=4)


@pytest.mark.slow
def test_a_language_model_without_workers_gives_the_model_of_its_loop(tmp_path):
    (np.arange(5000) % 50).astype(np.uint16).tofile(tmp_path / "tokens.bin")
    model = jd.models.Llama(vocabulary=50, layers=1, heads=2, kv_heads=1, width=16, hidden=16)
    task = jd.tasks.text(model=model, tokens=str(tmp_path / "tokens.bin"), context=8, batch_size=8)
    assert task.stream.batch(0)["tokens"].shape == (8, 9)
    form = {"worker_axis": "fsdp", "workers": 2}
    task = task._replace(samples=None)
    experiment = jd.Experiment(algorithm=DILOCO, task=task, steps=STEPS, writers=(), **form)
    outcome = jd.train(experiment, tmp_path / "run", verbose=False)
    assert_same_model(outcome.model, train_in_loop(experiment, **form))


@pytest.mark.medium
def test_an_edit_of_a_users_global_stream_is_noticed(tmp_path):
    class First:
        def batch(self, step):
            return EXAMPLES[step : step + 32]

    class Second:
        def batch(self, step):
            return EXAMPLES[step if step < 9 else 0 :][:32]

    def train(stream, steps):
        task = make_experiment().task._replace(stream=stream, evaluations={})
        experiment = jd.Experiment(algorithm=ALL_REDUCE, task=task, steps=steps, writers=())
        return jd.train(experiment, tmp_path, verbose=False)

    train(First(), 2)
    with pytest.raises(jd.Refused, match="stream"):
        train(Second(), 12)


@pytest.mark.parametrize(("form", "workers"), [({}, 1), (DATA, 8), ({**DATA, "workers": 4}, 2)])
def test_the_workers_of_a_site_share_the_whole_of_its_global_batch(form, workers, tmp_path):
    experiment = make_experiment(joint=jd.Joint(tmp_path, site=1, sites=2), **form)
    share = share_of_site(lay_out(experiment))
    expected = experiment.task.stream.batch(3).reshape(workers, -1, 8)
    assert (share.workers, share.joint.workers) == (workers, 2 * workers)
    np.testing.assert_array_equal(share.task.stream.batch(3), expected)


def make_annotated_module(key):
    init = nnx.with_partitioning(nnx.initializers.lecun_normal(), (None, "model"))
    return nnx.Linear(8, 8, kernel_init=init, rngs=nnx.Rngs(key))


@pytest.mark.medium
@pytest.mark.parametrize("kind", [AxisType.Explicit, AxisType.Auto])
def test_an_annotated_module_is_made_and_sampled_under_the_users_mesh(kind, tmp_path):
    def write_sample(model, key):
        return {"text": str(model(jnp.ones((8, 8))).shape)}

    with jax.set_mesh(make_mesh(TWO_AXES, kind)):
        task = jd.tasks.Task(
            init=make_annotated_module,
            loss_fn=lambda model, x: jnp.mean((model(x) - 1) ** 2),
            stream=jd.data.Stream(EXAMPLES, batch_size=32),
            samples=write_sample,
        )
        experiment = jd.Experiment(algorithm=DILOCO, task=task, steps=STEPS, writers=(), **DATA)
        model = jd.train(experiment, tmp_path, verbose=False).model
        assert_same_model(model, train_in_loop(experiment, **DATA))
    assert [x.read_text().strip() for x in (tmp_path / "samples").iterdir()] == ["(8, 8)"]


@pytest.mark.medium
@pytest.mark.parametrize("has_mesh", [False, True])
def test_a_prediction_gives_each_worker_the_batch_of_one_of_the_config(has_mesh):
    def make_simulated(*, workers=4):
        rows = 8 if has_mesh else 32
        stream = jd.data.Stream(EXAMPLES, shards=[np.arange(96)] * workers, batch_size=rows)
        task = jd.tasks.Task(init=lambda key: PARAMS, loss_fn=summed_loss, stream=stream)
        return jd.Experiment(algorithm=DILOCO, task=task, steps=STEPS, workers=workers)

    def make_global():
        return make_experiment(mesh=make_mesh({"data": 4}) if has_mesh else None, **DATA)

    def predict(experiment):
        return jd.predict_scaling(experiment, target="v5e:4x4", workers=[2, 16])

    assert predict(make_global) == predict(make_simulated)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("algorithm", "form"), [(ALL_REDUCE, {}), (DILOCO, {**DATA, "workers": 2})]
)
def test_a_model_on_explicit_axes_is_evaluated_on_any_number_of_examples(algorithm, form, tmp_path):
    def score(params, batch):
        hidden = jnp.dot(batch["x"], params["up"], out_sharding=P("data", "model"))
        return jnp.dot(hidden, params["down"], out_sharding=P("data")).sum(-1)

    test = {"x": EXAMPLES[:19] + 1, "label": np.arange(19) % 2}
    evaluations = {
        "mean": jd.tasks.evaluation.mean(lambda *x: {"score": score(*x)}, test, batch_size=16),
        "binary": jd.tasks.evaluation.binary(score, test),
        "own": jd.tasks.Evaluation(
            batches=jd.tasks.evaluation.batched(test, 16),
            measure=lambda params, batch, key: score(params, batch),
            compute=lambda scores: {"sum": scores.sum()},
            merge="stack",
        ),
    }
    with jax.set_mesh(make_mesh(TWO_AXES, AxisType.Explicit)):
        experiment = make_experiment(algorithm, typed_loss, place, **form)
        task = experiment.task._replace(evaluations=evaluations)
        outcome = jd.train(dataclasses.replace(experiment, task=task), tmp_path, verbose=False)

    params = jax.device_get(outcome.params)
    scores = (test["x"] @ params["up"] @ params["down"]).sum(-1)
    log_losses = np.logaddexp(0, np.where(test["label"], -scores, scores))
    np.testing.assert_allclose(outcome.last["mean/score"], scores.mean(), rtol=1e-5)
    np.testing.assert_allclose(outcome.last["own/sum"], scores.sum(), rtol=1e-5)
    np.testing.assert_allclose(outcome.last["binary/log_loss"], log_losses.mean(), rtol=1e-5)


@pytest.mark.parametrize("kind", ["class", "iterable", "iterable with workers"])
def test_a_wrapper_does_not_hide_the_axis_of_workers_of_a_stream(kind, tmp_path):
    sharded = jd.data.Stream(EXAMPLES, jd.data.split.iid(96, 4, seed=0), batch_size=6)

    class Scaled:
        def batch(self, step):
            return 2 * sharded.batch(step)

    workers = 4 if "workers" in kind else None
    stream = (
        Scaled() if kind == "class" else jd.data.from_iterable(sharded.iterate(), workers=workers)
    )
    task = jd.tasks.Task(init=lambda key: PARAMS, loss_fn=summed_loss, stream=stream)
    experiment = jd.Experiment(algorithm=ALL_REDUCE, task=task, steps=1, workers=workers)
    with pytest.raises(jd.Refused, match=r"shape \(4, 6, 8\), as a stream with an axis of workers"):
        jd.train(experiment, tmp_path, verbose=False)
