"""Prints the CPU seconds or bytes of a job with a narrow transformer: deep_model.py JOB BLOCKS.

The job is first done for a model of two arrays, so that its imports are not timed.
"""

import statistics
import sys
import tempfile
import time
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
from flax import nnx
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

import jaxdist as jd

WIDTH = 32
PERIOD = 20
EXAMPLES = np.random.default_rng(0).normal(size=(64, 8, WIDTH)).astype(np.float32)
BATCH = EXAMPLES[:16]
MESH = Mesh(np.array(jax.devices()), ("data",))
INNER = optax.adamw(1e-3)
OUTER = optax.sgd(0.7, momentum=0.9, nesterov=True)
EXACT = jd.all_reduce(INNER)


class Block(nnx.Module):
    """A transformer block, which has 12 arrays."""

    def __init__(self, rngs):
        self.first = nnx.LayerNorm(WIDTH, rngs=rngs)
        self.second = nnx.LayerNorm(WIDTH, rngs=rngs)
        self.qkv = nnx.Linear(WIDTH, 3 * WIDTH, rngs=rngs)
        self.out = nnx.Linear(WIDTH, WIDTH, rngs=rngs)
        self.up = nnx.Linear(WIDTH, 4 * WIDTH, rngs=rngs)
        self.down = nnx.Linear(4 * WIDTH, WIDTH, rngs=rngs)

    def __call__(self, x):
        """Adds attention and an MLP to the tokens."""
        q, k, v = jnp.split(self.qkv(self.first(x)), 3, -1)
        x = x + self.out(jax.nn.softmax(q @ k.mT / 6) @ v)
        return x + self.down(jax.nn.gelu(self.up(self.second(x))))


def compute_errors(model, x):
    """The mean square of each example's outputs."""
    return {"error": jnp.mean(model(x) ** 2, (1, 2))}


def loss_fn(model, x):
    """Their mean."""
    return compute_errors(model, x)["error"].mean()


def put(tree, *axes):
    """Puts a pytree on all devices."""
    return jax.device_put(tree, NamedSharding(MESH, P(*axes)))


def make_plain_step(graph):
    """A step of AdamW with Flax's functional API, which is its fastest."""

    def step(params, moments, x):
        loss, grads = jax.value_and_grad(lambda p: loss_fn(nnx.merge(graph, p), x))(params)
        updates, moments = INNER.update(grads, moments, params)
        return optax.apply_updates(params, updates), moments, loss

    return step


def start_plain(model):
    """The first step of data parallelism under `jax.jit`."""
    graph, params = nnx.split(model)
    params = put(params)
    moments = jax.jit(INNER.init, out_shardings=NamedSharding(MESH, P()))(params)
    step = jax.jit(make_plain_step(graph), donate_argnums=(0, 1))
    return step(params, moments, put(BATCH, "data"))


def start_all_reduce(model):
    """The first step of the README's call."""
    trainer = jd.execute(EXACT, loss_fn)
    return trainer.step(trainer.init(model), BATCH)


def start_plain_diloco(model):
    """The first step of DiLoCo, written with `shard_map`."""
    graph, params = nnx.split(model)
    local_step = make_plain_step(graph)
    specs = {"mesh": MESH, "check_vma": False}

    def add_axis(tree):
        return jax.tree.map(lambda x: x[None], tree)

    @partial(jax.shard_map, in_specs=P(), out_specs=(P(), P("data")), **specs)
    def init(z):
        return (z, OUTER.init(z), jnp.int32(0)), add_axis((z, INNER.init(z)))

    def synchronize(z, momentum, x):
        deltas = jax.lax.pmean(jax.tree.map(jnp.subtract, z, x), "data")
        updates, momentum = OUTER.update(deltas, momentum, z)
        z = optax.apply_updates(z, updates)
        return z, momentum, z

    rows = P("data")

    @partial(jax.shard_map, in_specs=(P(), rows, rows), out_specs=(P(), rows, P()), **specs)
    def step(shared, local, batch):
        z, momentum, count = shared
        x, moments, loss = local_step(*jax.tree.map(lambda x: x[0], local), batch)
        is_due = (count + 1) % PERIOD == 0
        z, momentum, x = jax.lax.cond(is_due, synchronize, lambda *state: state, z, momentum, x)
        return (z, momentum, count + 1), add_axis((x, moments)), jax.lax.pmean(loss, "data")

    return jax.jit(step, donate_argnums=(0, 1))(*jax.jit(init)(put(params)), put(BATCH, "data"))


def start(algorithm, model):
    """The first step of an algorithm with eight workers."""
    trainer = jd.execute(algorithm, loss_fn, worker_axis="data")
    return trainer.step(trainer.init(model), BATCH)


def lower_plain(model):
    """Traces and lowers data parallelism under `jax.jit`."""
    graph, params = nnx.split(model)
    jax.jit(make_plain_step(graph)).lower(params, jax.eval_shape(INNER.init, params), BATCH)


def lower(algorithm, model):
    """Traces and lowers an algorithm with eight workers."""
    jd.execute(algorithm, loss_fn, worker_axis="data").lower(model, BATCH)


def run_plain(model, folder, steps=30):
    """A loop that evaluates and saves with Orbax every ten steps, and resumes from its folder."""
    graph, params = nnx.split(model)
    params = put(jax.device_get(params))  # The step must not donate the arrays of the model.
    moments = jax.jit(INNER.init, out_shardings=NamedSharding(MESH, P()))(params)
    step = jax.jit(make_plain_step(graph), donate_argnums=(0, 1))
    evaluate = jax.jit(lambda params, x: loss_fn(nnx.merge(graph, params), x))
    with ocp.CheckpointManager(folder) as manager:
        first = manager.latest_step() or 0
        if first:
            params, moments = manager.restore(
                first, args=ocp.args.StandardRestore((params, moments))
            )
        for number in range(first + 1, steps + 1):
            params, moments, loss = step(params, moments, put(BATCH, "data"))
            float(loss)
            if number % 10 == 0:
                float(evaluate(params, put(EXAMPLES, "data")))
                manager.save(number, args=ocp.args.StandardSave((params, moments)))


def run(model, folder, steps=30, *, algorithm=EXACT, **options):
    """The same as a run."""
    task = jd.tasks.Task(
        init=lambda key: model,
        loss_fn=loss_fn,
        stream=jd.data.Stream(EXAMPLES, batch_size=len(BATCH), seed=0),
        evaluations={"test": jd.tasks.evaluation.mean(compute_errors, EXAMPLES, better="lower")},
    )
    experiment = jd.Experiment(
        algorithm=algorithm, task=task, steps=steps, evaluate_every=10, save_every=10, **options
    )
    jd.train(experiment, f"{folder}/run", verbose=False)


def run_local_steps(model, folder, *, is_site):
    """A run of DiLoCo with three rounds, as the only site of a shared folder or as no site."""
    joint = jd.Joint(f"{folder}/shared", site=0, sites=1) if is_site else None
    run(model, folder, algorithm=jd.diloco(INNER, OUTER, period=10), workers=1, joint=joint)


def time_run(job, model, *, resumes=False):
    """The CPU seconds of a run in a new folder, or of its continuation from step 10 to step 20."""
    for each in make_small_model(), model:
        with tempfile.TemporaryDirectory() as folder:
            timed = partial(job, each, folder)
            if resumes:
                timed(10)
                jax.clear_caches()
                timed = partial(timed, 20)
            seconds = time_call(timed)
    return seconds


def time_first_save(save, model):
    """The CPU seconds of `save(folder, state)`."""
    for each in make_small_model(), model:
        state = jd.execute(EXACT, loss_fn).init(each)
        with tempfile.TemporaryDirectory() as folder:
            seconds = time_call(partial(save, folder, state))
    return seconds


def save_plain(folder, state):
    """Saves the arrays of a state with Orbax."""
    with ocp.CheckpointManager(folder) as manager:
        manager.save(0, args=ocp.args.StandardSave(jax.tree.leaves(state)))


def time_host(call):
    """The median CPU seconds of the calling thread, without the first calls."""
    seconds = []
    for _ in range(9):
        began = time.thread_time()
        result = call()
        seconds.append(time.thread_time() - began)
        jax.block_until_ready(result)
        del result
    return statistics.median(seconds[2:])


def time_plain_readout(model):
    """A jitted copy of the parameters, which is merged into a model."""
    graph, params = nnx.split(model)
    params = put(params)
    copy = jax.jit(lambda params: jax.tree.map(jnp.copy, params))
    return time_host(lambda: nnx.merge(graph, copy(params)))


def time_readout(model):
    """`trainer.readout` after a step."""
    trainer = jd.execute(EXACT, loss_fn)
    state, _ = trainer.step(trainer.init(model), BATCH)
    return time_host(partial(trainer.readout, state))


def time_plain_evaluation(model):
    """A jitted metric."""
    graph, params = nnx.split(model)
    params = put(params)
    evaluate = jax.jit(lambda params, x: loss_fn(nnx.merge(graph, params), x))
    return time_host(lambda: evaluate(params, put(BATCH, "data")))


def time_evaluation(model):
    """`trainer.evaluate` of a jitted metric after a step."""
    trainer = jd.execute(EXACT, loss_fn)
    state, _ = trainer.step(trainer.init(model), BATCH)
    return time_host(partial(trainer.evaluate, state, jax.jit(loss_fn), BATCH))


def measure_gossip(make_topology, model):
    """The bytes of a device's temporaries in a step of 256 workers, whose loss needs none of its own."""

    def loss_fn(model, x):
        return x.mean() * sum(array.sum() for array in jax.tree.leaves(model))

    algorithm = jd.gossip(optax.sgd(0.1), make_topology(256))
    lowered = jd.execute(algorithm, loss_fn, workers=256).lower(
        model, np.ones((256, 1), np.float32)
    )
    return lowered.compile().memory_analysis().temp_size_in_bytes


def time_call(call):
    """The CPU seconds of all threads."""
    began = time.process_time()
    jax.block_until_ready(call())
    return time.process_time() - began


def time_job(job, model):
    """The CPU seconds of `job(model)`."""
    time_call(partial(job, make_small_model()))
    return time_call(partial(job, model))


COMPRESSORS = {
    "int8": jd.compress.int8(),
    "sign": jd.compress.error_feedback(jd.compress.sign()),
    "top_k": jd.compress.error_feedback(jd.compress.top_k(0.01)),
    "chunked_top_k": jd.compress.error_feedback(jd.compress.chunked_top_k(4, chunk=64)),
    "random_k": jd.compress.random_k(0.1),
}
ALGORITHMS = {
    "exact": EXACT,
    "diloco": jd.diloco(INNER, OUTER, period=PERIOD),
    "streaming_diloco": jd.streaming_diloco(INNER, OUTER, period=PERIOD, fragments=2, delay=2),
    "gossip": jd.gossip(INNER, jd.topology.ring(8)),
    "power_sgd": jd.all_reduce(INNER, reducer=jd.compress.power_sgd(2)),
    **{name: jd.all_reduce(INNER, compressor=x) for name, x in COMPRESSORS.items()},
}
JOBS = {
    "start_plain": start_plain,
    "start_all_reduce": start_all_reduce,
    "start_plain_diloco": start_plain_diloco,
    "lower_plain": lower_plain,
    **{f"start_{name}": partial(start, x) for name, x in ALGORITHMS.items()},
    **{f"lower_{name}": partial(lower, ALGORITHMS[name]) for name in ("exact", "diloco", "int8")},
}
RUNS = {
    "run_plain": run_plain,
    "run": run,
    "run_private": partial(
        run, privacy=jd.DPSGD(epsilon=3, delta=1e-5, clip_norm=1, ledger="none")
    ),
    "run_diloco": partial(run_local_steps, is_site=False),
    "run_site": partial(run_local_steps, is_site=True),
}
MEASUREMENTS = {
    **{name: partial(time_job, job) for name, job in JOBS.items()},
    **{name: partial(time_run, job) for name, job in RUNS.items()},
    "resume_plain": partial(time_run, run_plain, resumes=True),
    "resume": partial(time_run, run, resumes=True),
    "save_plain": partial(time_first_save, save_plain),
    "save": partial(time_first_save, lambda folder, state: jd.checkpoint.save(folder, 0, state)),
    "plain_readout": time_plain_readout,
    "readout": time_readout,
    "plain_evaluation": time_plain_evaluation,
    "evaluation": time_evaluation,
    "ring": partial(measure_gossip, jd.topology.ring),
    "star": partial(measure_gossip, jd.topology.star),
}


def make_small_model():
    """A model of two arrays."""
    return nnx.Linear(WIDTH, WIDTH, rngs=nnx.Rngs(0))


def make_model(blocks):
    """The transformer."""
    rngs = nnx.Rngs(0)
    return jax.block_until_ready(nnx.Sequential(*(Block(rngs) for _ in range(blocks))))


if __name__ == "__main__":
    print(MEASUREMENTS[sys.argv[1]](make_model(int(sys.argv[2]))))
