"""A loop of the user with `jd.Site` trains the model that NumPy or a single launch of the algorithm does."""

import contextlib
import gc
import json
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import runs
from flax import linen as nn
from flax import nnx
from flax.training.train_state import TrainState
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P
from support.joint_jobs import Stopped, together

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.sites.loop.schedules import shift_schedules

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]

TARGETS = np.float32([[1, 2, 3], [-3, 0, 5], [0, 0, 0]])
START = {"a": np.float32([0.5, 1, 2]), "b": np.float32([1, -1, 0])}
INNER = optax.sgd(lambda count: 0.5 / (count + 2.0))
IDENTITY = optax.identity()
MAY_LEAVE = {"deadline_seconds": 60, "min_sites": 1}


def diloco(inner=IDENTITY, *, momentum=0.5, period=2):
    return jd.diloco(inner, optax.sgd(0.7, momentum), period=period)


def streaming(inner=IDENTITY):
    return jd.streaming_diloco(
        inner, optax.sgd(0.7, 0.5), period=4, fragments=2, delay=1, merge="progress"
    )


def loss(params, target, key=None):
    return sum(((x - target.reshape(3)) ** 2).sum() for x in params.values()) / 2, {}


@partial(jax.jit, donate_argnums=(0, 1))
def train_step(params, opt_state, target):
    updates, opt_state = INNER.update(jax.grad(loss, has_aux=True)(params, target)[0], opt_state)
    return optax.apply_updates(params, updates), opt_state


def reference(steps, weights=(1,)):
    """The array "a" after DiLoCo in NumPy."""
    z = START["a"].astype(float)
    momentum = 0
    for start in range(0, steps, 2):
        x = z
        for step in (start, start + 1):
            x = x - 0.5 / (step + 2) * (x - TARGETS[: len(weights)])
        momentum = 0.5 * momentum + z - np.average(x, 0, weights)
        z = z - 0.7 * momentum
    return z


def site_in(root, number=0, algorithm=None, *, sites=1, steps=6, joint=(), **more):
    place = jd.Joint(root, site=number, sites=sites, **{**MAY_LEAVE, **dict(joint)})
    return jd.Site(place, algorithm or diloco(), steps=steps, **{"log": lambda line: None, **more})


def loop(site, number=0, *, saved=None, step=0, dies_at=None):
    """Trains from the checkpoint `saved[step]`, and adds one after each step."""
    saved = {} if saved is None else saved
    state = jax.tree.map(jnp.array, saved[step] if step else (START, INNER.init(START)))
    with contextlib.suppress(Stopped), site:
        state = site.join(*state, step=step)
        for step in site:
            if step == dies_at:
                raise Stopped
            state = site.sync(*train_step(*state, TARGETS[number]))
            saved[site.step] = jax.tree.map(np.array, state)
    return state[0]


def run(root, number, algorithm=None, *, sites=2, steps=6, joint=(), task=(), **more):
    """A site of `jd.train` with two workers, which both have its target."""
    shards = [[site] for site in range(sites) for _ in range(2)]
    stream = jd.data.Stream(TARGETS, shards, batch_size=1, seed=0)
    experiment = jd.Experiment(
        algorithm=algorithm or diloco(INNER),
        task=jd.tasks.Task(lambda key: START, loss, stream)._replace(**dict(task)),
        workers=2 * sites,
        steps=steps,
        steps_per_call=1,
        writers=(),
        joint=jd.Joint(root, site=number, sites=sites, **{**MAY_LEAVE, **dict(joint)}),
        **more,
    )
    return jd.train(experiment, root.parent / f"run{number}", log=lambda line: None).params


def key_file(folder, name="key"):
    with contextlib.suppress(SystemExit):
        main.main(["key", str(folder / name)])
    return {"key_file": folder / name}


@pytest.mark.slow
def test_a_loop_rejoins_a_sealed_run_and_stops_early_with_it(tmp_path):
    root = tmp_path / "shared"
    saved = {}
    key = key_file(tmp_path)
    site = partial(site_in, root, sites=2, steps=12, joint={"weight": 1, **key})

    def killed():
        loop(site(), saved=saved, dies_at=5)
        return loop(site(), saved=saved, step=1)

    stop = {"stop": lambda records, better: len(records) >= 2, "evaluate_every": 4}
    evaluation = jd.tasks.Evaluation(
        lambda: [TARGETS[:2]], lambda params, x, key: {"a": x.sum()}, dict
    )
    given = {"joint": {"weight": 3, **key}, "task": {"evaluations": {"test": evaluation}}}
    mine, theirs = together(killed, lambda: run(root, 1, steps=12, **given, **stop))
    np.testing.assert_array_equal(mine["a"], theirs["a"])
    np.testing.assert_allclose(mine["a"], reference(8, (1, 3)), rtol=1e-5)


@pytest.mark.parametrize(
    ("dies_at", "step", "resumed"), [(1, 1, 1), (3, 3, 3), (4, 4, 4), (5, 0, 4), (69, 3, 68)]
)
def test_a_training_resumes_after_all_its_sites_were_killed(tmp_path, dies_at, step, resumed):
    saved = {}
    steps = dies_at // 2 * 2 + 4
    loop(site_in(tmp_path, steps=steps), saved=saved, dies_at=dies_at)
    # The cases have no round yet, rounds that can be replayed, or only a snapshot to start from.
    assert (tmp_path / "members" / "1").exists() == (1 < dies_at < 69)
    saved = {step: saved.get(step)}
    params = loop(site_in(tmp_path, steps=steps, catch_up=True), saved=saved, step=step)
    assert [*saved][1:] == [*range(resumed + 1, steps + 1)]
    np.testing.assert_allclose(params["a"], reference(steps), rtol=1e-5)
    assert not [x for x in tmp_path.glob("initial/**/*") if x.is_file()]


def test_a_private_folder_keeps_the_residual_and_the_initial_model(tmp_path):
    joint = {"compressor": jd.compress.error_feedback(jd.compress.top_k(0.34))}
    site = partial(site_in, tmp_path / "shared", joint=joint, workdir=tmp_path / "mine")
    saved = {}
    loop(site(), saved=saved, dies_at=5)
    assert not (tmp_path / "shared" / "initial").exists()
    unbroken = loop(site_in(tmp_path / "other", joint=joint, workdir=tmp_path / "own"))
    np.testing.assert_allclose(loop(site(), saved=saved, step=3)["a"], unbroken["a"], rtol=1e-6)


@pytest.mark.essential
@pytest.mark.slow
def test_a_streaming_loop_and_a_run_equal_one_launch(tmp_path):
    root = tmp_path / "shared"
    trainer = jd.execute(streaming(INNER), loss, workers=2)
    state = trainer.init(START)
    for _ in range(8):
        state, _ = trainer.step(state, TARGETS[:2])
    for params in together(
        lambda: loop(site_in(root, 0, streaming(), sites=2, steps=8)),
        lambda: run(root, 1, streaming(INNER), steps=8),
    ):
        global_model = trainer.programs.readout(state)
        jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-5), params, global_model)


@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit])
def test_sharded_arrays_come_back_as_they_were_and_no_copy_is_kept(tmp_path, kind):
    mesh = jax.make_mesh((2, 2), ("worker", "tensor"), axis_types=(kind,) * 2)
    shape = (26, 6)
    specs = {"w": P("tensor", "worker"), "base": P("worker")}
    params = {
        name: jax.device_put(np.ones(shape, jnp.bfloat16), NamedSharding(mesh, spec))
        for name, spec in specs.items()
    }
    traces = []

    @partial(jax.jit, donate_argnums=0, out_shardings=jax.tree.map(lambda x: x.sharding, params))
    def add(params):
        traces.append(None)
        return {**params, "w": params["w"] + 1}

    site = site_in(tmp_path, 0, jd.diloco(IDENTITY, optax.sgd(0.5), period=2), frozen="base")
    with jax.set_mesh(mesh):
        with pytest.warns(jd.ResultWarning, match="works in bfloat16"):
            params = site.join(params)
        for step in site:
            params = site.sync(given := add(params))
            assert (params is given) == (step % 2 == 0)
            assert params["base"] is given["base"]
            if step == 2:
                gc.collect()
                held = [x for x in jax.live_arrays() if x.shape[-2:] == shape]
                shards = sorted(x.sharding.shard_shape(x.shape) for x in held)
                assert shards == [(13, 3), (13, 3), (13, 6)]
    assert (params["w"].sharding.spec, params["w"].dtype) == (specs["w"], jnp.bfloat16)
    assert (len(traces), {*np.float32(params["w"]).flat}) == (1, {4})


class Net(nnx.Module):
    def __init__(self, seed=0):
        self.w = nnx.Param(jnp.ones(3))
        self.mean = nnx.BatchStat(jnp.zeros(3))
        self.tied = self.w
        self.table = jnp.arange(3.0)
        self.rngs = nnx.Rngs(seed)


def loss_of_net(net, target, key=None):
    net.mean[...] += target.reshape(3)
    return net.w[...] @ target.reshape(3), {}


@pytest.mark.slow
def test_a_module_is_updated_in_place_with_the_statistics_of_a_run(tmp_path):
    root = tmp_path / "shared"
    net = Net(seed=5)
    # This mask changes the paths under which the run sends its arrays.
    inner = optax.masked(optax.sgd(1.0), {"tied": True})

    def train():
        runs.until((root / "joint.json").exists)
        site = site_in(root, sites=2, steps=2)
        assert site.join(net) is net
        for _ in site:
            net.rngs()
            net.w[...] -= TARGETS[0]
            net.mean[...] += TARGETS[0]
            site.sync(net)

    task = {"init": lambda key: Net(), "loss_fn": loss_of_net}
    _, theirs = together(train, lambda: run(root, 1, diloco(inner), steps=2, task=task))
    for each in net, theirs:
        np.testing.assert_allclose(each.w[...], 1 - 0.7 * TARGETS.sum(0), rtol=1e-6)
        np.testing.assert_array_equal(each.mean[...], TARGETS.sum(0))
    assert net.rngs() == jax.random.fold_in(jax.random.key(5), 2)


def test_linen_statistics_are_averaged_and_counters_are_not(tmp_path):
    def train(number):
        variables = {
            "params": {"w": nn.Partitioned(jnp.zeros(2), ("model",))},
            "batch_stats": {"mean": jnp.zeros(2), "count": jnp.int32(0)},
        }
        algorithm = jd.local_sgd(IDENTITY, period=2)
        site = site_in(tmp_path, number, algorithm, sites=2, steps=2, counters="*/count")
        moved = jax.tree.map(lambda x: x + 4 * number, site.join(variables))
        return [x.tolist() for x in jax.tree.leaves(site.sync(moved, steps=2))]

    assert together(*(partial(train, x) for x in (0, 1))) == [[x, [2, 2], [2, 2]] for x in (0, 4)]


def test_schedules_move_and_the_count_of_adam_does_not():
    def rate(count):
        return 1.0 * count

    net = Net()
    optimizer = nnx.Optimizer(net, optax.inject_hyperparams(optax.adam)(rate), wrt=nnx.Param)
    assert shift_schedules(shift_schedules(optimizer, 0, 9)[0], 9, 7) == (optimizer, "")
    nnx.jit(lambda x, net: x.update(net, nnx.state(net, nnx.Param)))(optimizer, net)
    np.testing.assert_allclose(net.w[...], 1 - 7, rtol=1e-4)  # Adam's first step is its rate.
    assert int(optimizer.step[...]) == 8
    for unknown, doubt in [
        (optax.MultiSteps(optax.sgd(rate), 2), "MultiSteps"),
        (optax.sgd(rate), "was 0 at step 2"),
        (optax.contrib.prodigy(rate), "no separate count"),
    ]:
        assert doubt in shift_schedules(unknown.init(START), 2, 4)[1]


def test_a_site_that_differs_is_rejected_in_one_line(tmp_path):
    root = tmp_path / "shared"
    key = key_file(tmp_path)
    lines = []
    site = partial(site_in, root, joint=key, meaning={"classes": "ab"}, log=lines.append)
    loop(site(), dies_at=3)
    for make, params, step, message in [
        (site, {**START, "b": np.ones(4)}, 0, r"\['b'\] float32\[4\] where .* float32\[3\]"),
        (site, {**START, "b": -START["b"]}, 0, r"other parameters .*\(b\).* step="),
        (partial(site, 0, diloco(period=3)), START, 0, "period=2 there and 3 here"),
        (partial(site, 0, diloco(momentum=0.9)), START, 2, "in the outer optimizer"),
        (partial(site, meaning={"classes": "ba"}), START, 0, "the task's classes: another value"),
        (partial(site, joint=key_file(tmp_path, "other")), START, 0, "this key is not that"),
        (partial(site, workdir=tmp_path / "new"), START, 0, "was another run"),
        (partial(site_in, tmp_path / "disk" / "shared"), START, 0, "disk is not a folder"),
        (partial(site_in, tmp_path / "disk"), START, 2, "holds no training to resume"),
    ]:
        with pytest.raises(jd.Refused, match=message) as error:
            make().join(params, step=step)
        assert "\n" not in str(error.value)
    assert not (tmp_path / "disk").exists()
    with pytest.raises(jd.Refused, match=r"joins at step 0.*catch_up=True"):
        site().join(START)
    feedback = {"compressor": jd.compress.error_feedback(jd.compress.int8())}
    with pytest.raises(jd.Refused, match=r"would lose its residual; write .*workdir="):
        site_in(tmp_path / "other", joint=feedback)
    with (
        site(stop=lambda: True, catch_up=True) as last,
        pytest.warns(jd.ResultWarning, match="continues at step 2 instead of 0, but any schedules"),
    ):
        last.join(START)


@pytest.mark.slow
def test_runs_are_compared_with_a_loop_that_came_first_and_with_each_other(tmp_path):
    root = tmp_path / "shared"
    loop(site_in(root, sites=3, steps=2), dies_at=0)
    train = partial(run, root, sites=3, steps=2, joint={"deadline_seconds": 0})
    with pytest.raises(jd.Refused, match="in the outer optimizer"):
        train(1, diloco(INNER, momentum=0.9))
    with pytest.raises(jd.Refused, match="begins with other parameters"):
        train(1, task={"init": lambda key: {**START, "b": -START["b"]}})
    train(1, task={"meaning": {"classes": "ab"}})
    with pytest.raises(jd.Refused, match="seed=0 there and 1 here"):
        train(2, seed=1)


def test_what_the_site_would_ignore_is_rejected(tmp_path):
    for algorithm, message in [
        (diloco(INNER), r"expected optax.identity\(\)"),
        (jd.averaged(diloco(), decay=0.9), "without a wrapper"),
        (jd.local_sgd(IDENTITY, period=2, memory="averaged"), "without memory"),
        (jd.federated(IDENTITY, local_steps=2, correction=jd.fedprox(0.1)), "proximal term"),
        (diloco(period=4), "write steps=4 or steps=8"),
    ]:
        with pytest.raises(jd.Refused, match=message):
            site_in(tmp_path, 0, algorithm).join(START)
    assert not [*tmp_path.iterdir()]


def test_mistakes_in_a_loop_are_named(tmp_path):
    site = site_in(tmp_path, 0, jd.federated(IDENTITY, local_steps=2), steps=2)
    donated = jax.tree.map(jnp.array, START)
    donated["a"].delete()
    for call, message in [
        (lambda: site.sync(START), "has not joined"),
        (lambda: site.join(TrainState.create(apply_fn=None, params=START, tx=INNER)), "TrainState"),
        (lambda: site.join(site.join(START)), "has joined already"),
        (lambda: [*site], "without site.sync"),
        (lambda: jax.jit(site.sync)(START), "outside of jax.jit"),
        (lambda: site.sync(donated), "a was donated"),
        (lambda: site.sync({"a": START["a"]}), r"b is missing, and was float32\[3\]"),
        (lambda: site.sync(START, steps=3), "passes the exchange at step 2"),
        (lambda: site.sync(site.sync(START, steps=2)), "has ended at step 2"),
    ]:
        with pytest.raises(jd.Refused, match=message):
            call()


PROCESSES = """
import os, jax, numpy as np, optax, jaxdist as jd
address = os.environ["JAX_COORDINATOR_ADDRESS"]
jax.distributed.initialize(address, 2, int(os.environ["JAX_PROCESS_ID"]), coordinator_bind_address=address)
where = jax.NamedSharding(jax.make_mesh((2,), ("fsdp",)), jax.P("fsdp"))
params = {"w": jax.device_put(np.float32([1, 2]), where), "b": jax.numpy.ones(1)}
diloco, step = jd.diloco(optax.identity(), optax.sgd(0.5), period=2), 0
for last in (3, 4):
    with jd.Site(jd.Joint(os.environ["FOLDER"], site=0, sites=1), diloco, steps=4) as site:
        params = site.join(params, step=step)
        while (step := site.step) < last:
            params = site.sync(jax.tree.map(lambda x: 3 * x, params))
print([x.addressable_data(0).item() for x in params.values()])
"""


@pytest.mark.slow
@pytest.mark.processes
def test_the_processes_of_a_loop_are_one_site(tmp_path):
    outputs = runs.together(PROCESSES, FOLDER=str(tmp_path))
    assert [json.loads(out.splitlines()[-1]) for out, _ in outputs] == [[25, 25], [25, 50]]


PRUNING = """
import os, jax, numpy as np, optax, jaxdist as jd
address = os.environ["JAX_COORDINATOR_ADDRESS"]
jax.distributed.initialize(address, 2, int(os.environ["JAX_PROCESS_ID"]), coordinator_bind_address=address)
sharding = jax.NamedSharding(jax.make_mesh((2,), ("fsdp",)), jax.P("fsdp"))
compressor = jd.compress.error_feedback(jd.compress.int8())
joint = jd.Joint(os.environ["FOLDER"], site=0, sites=1, compressor=compressor)
diloco = jd.diloco(optax.identity(), optax.sgd(0.5), period=1)
workdir = os.environ["WORKDIR"].format(jax.process_index())
site = jd.Site(joint, diloco, steps=6, workdir=workdir, snapshot_periods=1)
params = site.join(jax.device_put(np.ones(4096, np.float32), sharding))
for step in site:
    params = site.sync(2 * params)
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("workdir", ["host{}", "all_hosts"])
def test_every_host_removes_its_old_outer_states_and_residuals(tmp_path, workdir):
    runs.together(PRUNING, FOLDER=str(tmp_path / "shared"), WORKDIR=str(tmp_path / workdir))

    def list_steps(process, folder):
        arrays = tmp_path / workdir.format(process) / folder / "0" / "arrays"
        return sorted(int(path.name) for path in arrays.iterdir())

    for process in range(2):
        assert list_steps(process, "joint_outer_states/snapshots") == [5, 6]
        assert list_steps(process, "joint_outer_states/joint_residuals/snapshots") == [4, 5, 6]
        assert list_steps(process, "joint_residuals/snapshots") == [6]
        assert list_steps(process, "joint_residuals/messages") == []


def test_a_loop_that_changes_a_frozen_array_is_stopped(tmp_path):
    with pytest.raises(jd.Refused, match="has changed b, which is frozen"):
        loop(site_in(tmp_path, frozen="b"))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:the loop continues at step")
def test_a_streaming_loop_keeps_its_unsent_steps_or_says_that_it_loses_them(tmp_path):
    saved = {}
    lines = []
    site = partial(site_in, algorithm=streaming(), steps=8, log=lines.append)
    loop(site(tmp_path / "killed"), saved=saved, dies_at=4)
    with pytest.warns(jd.ResultWarning, match="loses the local steps"):
        loop(site(tmp_path / "killed"), saved=saved, step=3, dies_at=4)
    resumed = loop(site(tmp_path / "killed"), saved=saved, step=4)
    jax.tree.map(np.testing.assert_array_equal, resumed, loop(site(tmp_path / "whole")))
