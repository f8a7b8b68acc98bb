"""Sites that exchange fragments in the background, or slices, against a float64 reference."""

import dataclasses
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import runs
from support import joint_jobs

import jaxdist as jd
from jaxdist.sites import sealing
from jaxdist.sites.exchange.outer_programs import OuterPrograms
from jaxdist.sites.exchange.protocol_config import describe_route
from jaxdist.sites.exchange.site_workers import SiteWorkers
from jaxdist.sites.folder import message_headers
from jaxdist.sites.folder.shared_folder import Shared

pytestmark = pytest.mark.slow

SHAPES = {"a": (64, 70), "b": (6,)}
PERIOD = 4
STEPS = 12


def targets(step, workers):
    draw = np.random.default_rng(step)
    return {k: (1 + draw.normal(size=(workers, 2, *x))).astype("f") for k, x in SHAPES.items()}


@dataclasses.dataclass
class Batches:
    workers: int

    def batch(self, step):
        return targets(step, self.workers)


def loss(params, batch, key):
    return sum(((params[k][None] - batch[k]) ** 2).sum() / 4 for k in SHAPES), {}


def streaming(delay, **options):
    inner = optax.sgd(lambda count: 0.3 / (1.0 + count.astype(float)))
    outer = optax.sgd(0.7, momentum=0.5)
    return jd.streaming_diloco(inner, outer, period=PERIOD, fragments=2, delay=delay, **options)


def reference(
    workers, delay, *, blend=None, weights=None, compressed=lambda x: x, again=lambda x: x
):
    """Each array is a fragment."""
    result = {}
    for p, name in enumerate(SHAPES):
        x = np.zeros((workers, *SHAPES[name]))
        z = 0.0
        momentum = 0.0
        error = 0.0
        sent = None
        of_owner = 0.0
        for step in range(1, STEPS + 1):
            x = x - 0.3 / step * (x - targets(step - 1, workers)[name].mean(1, dtype=float))
            if (step + delay - 2 * (p + 1)) % PERIOD == 0:
                sent = x
            if (step - 2 * (p + 1)) % PERIOD == 0 and sent is not None:
                messages = np.stack([compressed(d) for d in z - sent + error])
                error = z - sent + error - messages
                mean = np.average(messages, 0, weights) + of_owner
                of_owner = mean - again(mean)
                momentum = 0.5 * momentum + again(mean)
                z = z - 0.7 * momentum
                x = z + x - sent if blend is None else (1 - blend) * z + blend * x
        result[name] = z
    return result


def experiment(algorithm, workers, **more):
    task = jd.tasks.Task(
        init=lambda key: {k: jnp.zeros(x) for k, x in SHAPES.items()},
        loss_fn=loss,
        stream=Batches(workers),
    )
    options = {"task": task, "steps": STEPS, "save_every": 5, "writers": (), **more}
    return jd.Experiment(algorithm=algorithm, workers=workers, **options)


def train(tmp_path, made, site, sites=2, lines=None, **options):
    joint = jd.Joint(
        tmp_path / "shared", site=site, sites=sites, deadline_seconds=60 * runs.crowd(), **options
    )
    made = dataclasses.replace(made, joint=joint)
    return jd.train(made, tmp_path / str(site), log=([] if lines is None else lines).append).params


def assert_models(results, wanted):
    for name in wanted:
        np.testing.assert_allclose(results[0][name], wanted[name], atol=2e-6)
        for other in results[1:]:
            np.testing.assert_array_equal(other[name], results[0][name])


@pytest.mark.parametrize("delay", [0, 1, 3])
def test_one_launch_keeps_the_local_progress(delay):
    trainer = jd.execute(streaming(delay, merge="progress"), loss, workers=2)
    state = trainer.init({k: jnp.zeros(x) for k, x in SHAPES.items()})
    for step in range(STEPS):
        state, _ = trainer.step(state, targets(step, 2))
    assert_models([trainer.programs.readout(state)], reference(2, delay))


@pytest.mark.parametrize(("delay", "blend"), [(0, 0.25), (1, 0.5), (2, None)])
def test_sites_with_other_devices_and_weights_average_sealed_slices(
    tmp_path, monkeypatch, delay, blend
):
    monkeypatch.setenv(sealing.VARIABLE, sealing.new_key())
    algorithm = streaming(delay, **({"blend": blend} if blend else {"merge": "progress"}))
    made = [
        experiment(algorithm, 4, execution=jd.Execution(model_axes=x)) for x in ((), (("fsdp", 2),))
    ]
    sites = [
        partial(train, tmp_path, made[i], i, route="exchange", weight=1 + 2 * i) for i in range(2)
    ]
    assert_models(
        joint_jobs.together(*sites), reference(4, delay, blend=blend, weights=[1, 1, 3, 3])
    )
    assert [*(tmp_path / "shared").glob("slices/*/1/1.head")]


def killed_and_resumed(site, made):
    lines = []
    dying = jd.Callback(lambda *given, **more: joint_jobs.stops(), every=8)
    with pytest.raises(joint_jobs.Stopped):
        site(dataclasses.replace(made, callbacks=[dying]), 1)
    params = site(made, 1, lines=lines)
    assert any(line.startswith("resuming: step 5") for line in lines)
    return params


@pytest.mark.essential
def test_a_kill_with_pending_exchanges_changes_nothing_and_keeps_the_residual(tmp_path):
    made = experiment(streaming(3, merge="progress"), 2)
    site = partial(train, tmp_path, compressor=jd.compress.error_feedback(jd.compress.sign()))
    results = joint_jobs.together(partial(site, made, 0), partial(killed_and_resumed, site, made))
    assert_models(results, reference(2, 3, compressed=lambda x: np.sign(x) * np.abs(x).mean()))


@pytest.mark.essential
def test_a_slice_is_compressed_again_with_the_feedback_of_its_owner_also_across_a_kill(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(
        "jaxdist.sites.folder.transport.choose_pauses", lambda root: (0.02, 30.0)
    )  # No takeover.
    made = experiment(streaming(1, merge="progress"), 2)
    options = {"route": "exchange", "compressor": jd.compress.error_feedback(jd.compress.sign())}

    def in_halves(x):
        if x.size < 128:
            return x
        halves = x.reshape(2, -1)
        return (np.sign(halves) * np.abs(halves).mean(1, keepdims=True)).reshape(x.shape)

    site = partial(train, tmp_path, **options)
    results = joint_jobs.together(partial(site, made, 0), partial(killed_and_resumed, site, made))
    assert_models(results, reference(2, 1, compressed=in_halves, again=in_halves))


def test_a_late_site_reads_a_snapshot_of_which_each_site_has_stored_some_parts(tmp_path):
    made = experiment(streaming(1, merge="progress"), 3)
    site = partial(train, tmp_path, made, sites=3, initial_sites=2, wait_for_restart=False)
    results = joint_jobs.together(partial(site, 0), partial(site, 1))
    shared = Shared(tmp_path / "shared")
    assert [message_headers.read_header(shared, f"snapshots/{i}", 6).parts for i in (0, 1)] == [
        [0, 2],
        [1],
    ]
    assert_models([*results, site(2)], reference(3, 1, weights=[1, 1, 0]))


def test_the_ema_and_the_statistics_of_sites_are_those_of_one_launch(tmp_path):
    def with_mean(model, batch, key):
        return loss(model, batch, key)[0], {"mean": 0.5 * model["mean"] + batch["b"].mean()}

    made = experiment(jd.averaged(streaming(2, merge="progress"), decay=0.5), 2)

    def init(key, init=made.task.init):
        return {**init(key), "mean": jnp.zeros(())}

    made = dataclasses.replace(
        made, task=made.task._replace(init=init, loss_fn=with_mean, mutable=("mean",))
    )
    results = joint_jobs.together(
        *(partial(train, tmp_path, made, i, route="exchange") for i in range(2))
    )
    # Like the sites, the launch ends with its global model.
    plain = streaming(2, merge="progress")
    plain = plain._replace(features=plain.features._replace(is_always_open=False))
    made = dataclasses.replace(made, algorithm=jd.averaged(plain, decay=0.5))
    assert_models(results, jd.train(made, tmp_path / "alone", log=lambda line: None).params)


def test_slices_are_chosen_where_they_save_bytes_and_never_for_a_stored_training():
    def slices(sites, size=2**20, known=(), reducer=None, **options):
        outer = jd.diloco(optax.sgd(0.1), optax.sgd(1.0), period=2, reducer=reducer).outer_step
        joint = jd.Joint("shared", site=0, sites=sites, **options)
        shapes = jax.ShapeDtypeStruct((size,), "f")
        return describe_route(joint, outer, shapes, dict(known))["slices"]

    assert [slices(n) for n in (2, 3, 4, 256)] == [0, 0, 4, 256]
    assert slices(8, 100) == slices(8, known={"jobs": 8}) == slices(8, route="gather") == 0
    assert slices(8, reducer=jd.robust.median()) == slices(8, compressor=jd.compress.int8()) == 0
    with pytest.raises(jd.Refused, match='has the route "gather", and this site "exchange"'):
        slices(8, known={"jobs": 8}, route="exchange")


def test_the_memory_for_a_message_in_slices_falls_with_the_number_of_devices():
    params = [jax.ShapeDtypeStruct((8, 1024, 4096), jnp.float32)]
    algorithm = jd.diloco(optax.sgd(0.1), optax.sgd(0.7), period=2)

    def needed(devices):
        mesh = jax.sharding.Mesh(np.array([jax.devices()[:devices]]), ("worker", "fsdp"))
        trainer = jd.execute(algorithm, loss, workers=1, mesh=mesh)
        message = jax.jit(
            OuterPrograms(SiteWorkers.from_trainer(trainer), jd.compress.int8(), slices=5).encode
        )
        memory = message.lower(trainer.abstract_state(params)).compile().memory_analysis()
        return memory.temp_size_in_bytes + memory.output_size_in_bytes

    assert needed(8) < 0.6 * needed(4)
