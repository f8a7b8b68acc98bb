"""Between exchanges a site keeps its outer state on the host, and trains the same model."""

import dataclasses
import gc
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from support import joint_jobs

import jaxdist as jd
from jaxdist.execution import outer_on_host
from jaxdist.run.experiment import trainer_of
from jaxdist.run.site_experiment import share_of_site

pytestmark = pytest.mark.usefixtures("standard_promotion")

SHAPE = (66, 68)
INNER = optax.adam(0.1)
OUTER = optax.sgd(0.7, momentum=0.5)
DILOCO = jd.diloco(INNER, OUTER, period=4)
STREAMING = jd.streaming_diloco(INNER, OUTER, period=4, fragments=2, delay=1, merge="progress")


class Model(nnx.Module):
    def __init__(self):
        self.a = nnx.Param(jnp.zeros(SHAPE))
        self.b = nnx.Param(jnp.ones(SHAPE))
        self.scale = nnx.Param(jnp.float32(2))


def loss(model, targets):
    return jnp.mean((model.scale * model.a + model.b - targets.mean()) ** 2)


def make_experiment(algorithm, folder, site=0, *, sites=2, **options):
    targets = np.linspace(0, 3, 16, dtype=np.float32)
    stream = jd.data.Stream(targets, np.split(np.arange(16), sites), batch_size=2, seed=0)
    return jd.Experiment(
        algorithm=algorithm,
        task=jd.tasks.Task(init=lambda key: Model(), loss_fn=loss, stream=stream, frozen="scale"),
        workers=sites,
        joint=jd.Joint(folder / "shared", site=site, sites=sites),
        **{
            "steps": 12,
            "save_every": 3,
            "keep": jd.checkpoint.Keep(newest=6),
            "writers": (),
            **options,
        },
    )


def count_copies():
    """The live arrays with the shape of a weight, on the devices and on the host."""
    gc.collect()
    arrays = [x for x in jax.live_arrays() if x.shape[-2:] == SHAPE and not x.is_deleted()]
    buffers = {x.addressable_data(0).unsafe_buffer_pointer(): x for x in arrays}
    on_host = sum(x.sharding.memory_kind == "pinned_host" for x in buffers.values())
    return len(buffers) - on_host, on_host


@pytest.fixture
def every_model_is_large(monkeypatch):
    return partial(monkeypatch.setattr, outer_on_host, "MIN_MODEL_BYTES", 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "options"),
    [
        (DILOCO, {"steps_per_call": 1}),
        (DILOCO, {"steps_per_call": 2, "save_every": 2}),
        (STREAMING, {"execution": jd.Execution(model_axes=(("fsdp", 2),))}),
        (jd.averaged(DILOCO, decay=0.5), {}),
    ],
    ids=["steps", "scan", "streaming with fsdp", "ema"],
)
def test_a_killed_site_resumes_and_ends_with_the_same_bits(
    algorithm, options, tmp_path, every_model_is_large
):
    def train(folder, site, **more):
        experiment = make_experiment(algorithm, folder, site, **options, **more)
        return jd.train(experiment, folder / str(site), verbose=False).params

    def train_with_a_kill(folder, site):
        with pytest.raises(joint_jobs.Stopped):
            train(folder, site, callbacks=[jd.Callback(lambda *_: joint_jobs.stops(), every=10)])
        return train(folder, site)

    expected, _ = joint_jobs.together(*(partial(train, tmp_path / "a", site) for site in (0, 1)))
    every_model_is_large()
    models = joint_jobs.together(
        partial(train, tmp_path / "b", 0), partial(train_with_a_kill, tmp_path / "b", 1)
    )
    for model in models:
        jax.tree.map(np.testing.assert_array_equal, model, expected)

    # This one was saved within a round.
    arrays = jd.checkpoint.restore(tmp_path / "b" / "0" / "checkpoints", step=6).state
    stored = jd.checkpoint.restore(tmp_path / "a" / "0" / "checkpoints", step=6).state
    jax.tree.map(partial(np.testing.assert_array_equal, strict=True), arrays, stored)


@pytest.mark.slow
@pytest.mark.essential
def test_a_run_holds_three_copies_on_its_devices(tmp_path, every_model_is_large):
    every_model_is_large()
    counts = []
    callback = jd.Callback(lambda *_: counts.append(count_copies()), every=2)
    experiment = make_experiment(DILOCO, tmp_path, sites=1, steps=8, save_every=8)
    jd.train(dataclasses.replace(experiment, callbacks=[callback]), tmp_path / "run", verbose=False)
    # The model has two weights, and the callback gets a readout.
    assert counts[:-1] == [(2 * (3 + 1), 2 * 2)] * 3


@pytest.mark.medium
def test_the_program_of_a_local_step_does_not_get_the_outer_state(tmp_path, every_model_is_large):
    every_model_is_large()
    trainer = trainer_of(share_of_site(make_experiment(DILOCO, tmp_path)))
    step = jd.audit.inspect(trainer.lower(Model(), np.ones((1, 2), np.float32)))
    assert step.argument_bytes / (2 * 4 * np.prod(SHAPE)) == pytest.approx(3, abs=0.01)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("algorithm", "on_devices"),
    [
        (jd.diloco(optax.identity(), OUTER, period=4), 2),
        # It also has the weights as they were sent, and the message of one of them.
        (jd.streaming_diloco(optax.identity(), OUTER, period=4, fragments=2, delay=1), 5),
    ],
    ids=["diloco", "streaming"],
)
def test_the_site_of_a_loop_leaves_the_devices_to_the_loop(
    algorithm, on_devices, tmp_path, every_model_is_large
):
    def train(folder):
        params = {name: jnp.ones(SHAPE) for name in "ab"}
        joint = jd.Joint(folder, site=0, sites=1)
        with jd.Site(joint, algorithm, steps=8, verbose=False) as site:
            params = site.join(params)
            for _ in site:
                counts = count_copies()
                params = site.sync(jax.tree.map(jnp.sin, params))
        return jax.tree.map(np.array, params), counts

    expected, _ = train(tmp_path / "a")
    every_model_is_large()
    params, counts = train(tmp_path / "b")
    assert counts == (on_devices, 2 * 2)
    jax.tree.map(np.testing.assert_array_equal, params, expected)
