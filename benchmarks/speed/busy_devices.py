"""How busy jaxdist keeps eight devices, compared with a plain loop of `jit` and Orbax. No chip is needed.

This compares `jd.train` with a plain loop of `jit` and Orbax's `CheckpointManager`. Both train an NNX model
with Adam, record the loss of every step, report every 10 steps, and save in the background every 200. The
plain loop passes the model as a list of arrays, and stays one step ahead. On eight devices, jaxdist has two
workers with `spread_examples=True`.

- A blocking read fetches one array from the devices. The plain loop starts its ten together. jaxdist's two in
  a save tell whether the parameters are finite and whether the state has a NaN, which the plain loop does not
  check. Tests hold these counts.
- The passes are those of `all_reduce` with eight workers.
- The bytes are those of data parallelism for a Llama, which is only compiled. That needs the extra `aot`, and
  without it the row says "not measured". overlap.py has the method, and the figures for FSDP and for a
  delayed exchange.
- The time of a step is the CPU time of the thread that calls `trainer.step`, or the jitted function. That of
  a report or a save is wall time. The arrays are tiny, so a save shows the cost for each array, and not that
  of a large copy. jaxdist copies so small a state on the devices. For a larger one it waits for Orbax as the
  plain loop does, and its checks come on top.
- The idle share is that of a stand-in device, on which a step takes 20 ms from its dispatch or from the end
  of the step before. Other programs, such as the one that packs the metrics, count only if they delay a
  dispatch. Between two saves, the first is being written in the background. Its Python code competes with the
  loop, which costs both programs alike. The blocking part of a save is not included. The simulated devices
  also compute the real step, on the same cores as the host, so on a machine with few cores the idle share of
  eight devices says little about chips.
"""

import os

os.environ.setdefault("JAX_PLATFORMS", "cpu")
os.environ.setdefault("JAX_NUM_CPU_DEVICES", "8")

import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import numpy as np
import optax
from flax import nnx
from jax.sharding import Mesh, PartitionSpec

import jaxdist as jd
from benchmarks.accelerators import overlap
from benchmarks.harness import alternating
from benchmarks.harness.device_reads import record_reads
from benchmarks.harness.stand_in_device import StandInDevice
from benchmarks.speed import observed_loops
from benchmarks.speed.observed_loops import EXAMPLES, REPORT_EVERY, Observer, Workload
from jaxdist.errors import Refused
from jaxdist.run.record.compiled_programs import sharing_programs

DEVICES = 8
STEP_SECONDS = 0.02
SAVE_EVERY = 200
LOOPS = {"plain": observed_loops.train_plain, "jaxdist": observed_loops.train_jaxdist}

# A figure of the plain loop, and the same of jaxdist.
Pair = Sequence[Any]


def measure(*, layers: int = 50, rounds: int = 3, target: str = "h100:8") -> str:
    """Counts of work and of waits, and the times of the host.

    Args:
      layers: of the model; the state has six arrays for each
      rounds: how often each program is timed; 0 gives only the counts
      target: the chips for which the overlap is compiled, which takes minutes; "" leaves it out
    """
    with sharing_programs():
        counts = count_in_loops(layers)
        counts["passes of a test example through the model"] = count_passes()
        counts["bytes not overlapped on H100s (%)"] = compile_overlap(target)
        tables = [_format_table(["counts on 8 devices", "plain loop", "jaxdist"], counts)]

        if rounds:
            one, all_devices = (time_host(n, layers, rounds) for n in (1, DEVICES))
            times = {name: [*one[name], *all_devices[name]] for name in one}
            head = ["times", "1 device: plain loop", "jaxdist", "8 devices: plain loop", "jaxdist"]
            tables.append(_format_table(head, times))
    return "\n\n".join(
        [*tables, f"The parameters and the moments of Adam are {6 * layers} arrays."]
    )


def count_in_loops(layers: int) -> dict[str, Pair]:
    """The devices that compute, and the arrays for which the host waits."""
    workload = Workload(DEVICES, layers, steps=2 * REPORT_EVERY, save_every=2 * REPORT_EVERY)
    observers = []
    for train in LOOPS.values():
        with record_reads() as reads:
            observers.append(Observer(StandInDevice(0.0), reads))
            train(workload, observers[-1])

    def count_reads(*names: str) -> Pair:
        return [sum(max(x.read_counts[name], default=0) for name in names) for x in observers]

    return {
        "devices used": [x.devices_used for x in observers],
        f"blocking reads in a report of {REPORT_EVERY} steps": count_reads("gather", "report"),
        "blocking reads in a save, besides its copy": count_reads("save"),
    }


def count_passes() -> Pair:
    """How often an evaluation passes an example through the model, summed over all devices."""
    rows = []

    def compute_errors(w: jax.Array, x: jax.Array) -> dict[str, jax.Array]:
        errors = (x @ w) ** 2
        jax.debug.callback(lambda errors: rows.append(len(errors)), errors)
        return {"error": errors}

    passes = []
    for evaluate in (_evaluate_plain, _evaluate_jaxdist):
        rows.clear()
        evaluate(compute_errors, np.ones(observed_loops.WIDTH, np.float32), batch_size=32)
        jax.effects_barrier()
        passes.append(f"{sum(rows) / len(EXAMPLES):g}")
    return passes


def _evaluate_plain(metric: Callable[..., Any], w: np.ndarray, *, batch_size: int) -> None:
    mesh = Mesh(np.array(jax.devices()[:DEVICES]), ("rows",))
    rows = PartitionSpec("rows")
    mapped = jax.shard_map(metric, mesh=mesh, in_specs=(PartitionSpec(), rows), out_specs=rows)
    evaluate = jax.jit(mapped)
    for start in range(0, len(EXAMPLES), batch_size):
        jax.block_until_ready(evaluate(w, EXAMPLES[start : start + batch_size]))


def _evaluate_jaxdist(metric: Callable[..., Any], w: np.ndarray, *, batch_size: int) -> None:
    shards = jd.data.split.iid(len(EXAMPLES), DEVICES, seed=0)
    evaluation = jd.tasks.evaluation.mean(metric, EXAMPLES, batch_size=batch_size, better="lower")
    task = jd.tasks.Task(
        init=lambda key: w,
        loss_fn=lambda w, x, key: (((x @ w) ** 2).mean(), {}),
        stream=jd.data.Stream(EXAMPLES, shards, batch_size=2, seed=0),
        evaluations={"test": evaluation},
    )
    algorithm = jd.all_reduce(optax.sgd(0.01))
    experiment = jd.Experiment(algorithm=algorithm, task=task, steps=1, workers=DEVICES, writers=())
    with tempfile.TemporaryDirectory() as folder:
        jd.train(experiment, folder, verbose=False)


def compile_overlap(target: str) -> Pair:
    """The share of the bytes of data parallelism for a Llama that travel while no matrix product runs."""
    try:
        jd.targets.devices(target)
    except Refused:
        return ["not measured"] * 2

    plain = overlap.lower_case("plain_jit", target=target, tuned=False)
    ours = overlap.lower_case("all_reduce", target=target)
    return [f"{100 * overlap.read_overlap(x.compile()).exposed_share:.0f}" for x in (plain, ours)]


def time_host(devices: int, layers: int, rounds: int) -> dict[str, Pair]:
    """The host's times for a step, a report and a save, and how long the stand-in device has no step."""
    workload = Workload(devices, layers, steps=3 * SAVE_EVERY, save_every=SAVE_EVERY)
    observers: dict[str, list[Observer]] = {name: [] for name in LOOPS}
    for number in range(rounds):
        for name in [*LOOPS][:: -1 if number % 2 else 1]:
            observers[name].append(Observer(StandInDevice(STEP_SECONDS)))
            LOOPS[name](workload, observers[name][-1])

    def compare_times(*names: str) -> Pair:
        def add_medians(observer: Observer) -> float:
            # The first report and the first save compile.
            return sum(np.median(observer.seconds[name][1:] or 0) for name in names)

        return _format_milliseconds([[*map(add_medians, x)] for x in observers.values()])

    def compare_idle_shares(steps: range) -> Pair:
        shares = [[x.device.compute_idle_share(steps) for x in runs] for runs in observers.values()]
        return [f"{100 * np.median(x):.1f}" for x in shares]

    return {
        **time_steps(devices, layers, rounds),
        "report (ms)": compare_times("gather", "report"),
        "blocking part of a save (ms)": compare_times("save"),
        "idle before the first save (%)": compare_idle_shares(range(2 * REPORT_EVERY, SAVE_EVERY)),
        "idle between two saves (%)": compare_idle_shares(
            range(2 * SAVE_EVERY + 1, 3 * SAVE_EVERY)
        ),
    }


def time_steps(devices: int, layers: int, rounds: int) -> dict[str, Pair]:
    """The CPU time of the thread that dispatches a step, for an NNX model and for a dict of its arrays."""
    model = observed_loops.make_model(layers)
    models = {"a dict": nnx.to_pure_dict(nnx.state(model)), "an NNX model": model}
    timers = [
        make_timer(params, devices)
        for params in models.values()
        for make_timer in (_make_plain_timer, _make_jaxdist_timer)
    ]
    seconds = np.array([[timer() for timer in timers] for _ in range(1 + 10 * rounds)])
    figures = _format_milliseconds(seconds[1:].T)
    return {f"step of {name} (ms)": figures[2 * i : 2 * i + 2] for i, name in enumerate(models)}


def _make_plain_timer(params: Any, devices: int) -> Callable[[], float]:
    mesh = Mesh(np.array(jax.devices()[:devices]), ("rows",))
    by_rows = jax.NamedSharding(mesh, PartitionSpec("rows"))
    batch = jax.device_put(EXAMPLES[: observed_loops.BATCH_SIZE], by_rows)
    state = observed_loops.init_plain_state(params, mesh)
    return _make_timer(observed_loops.make_plain_step(), state, batch)


def _make_jaxdist_timer(params: Any, devices: int) -> Callable[[], float]:
    workers = min(2, devices)
    trainer = jd.execute(
        jd.all_reduce(observed_loops.OPTIMIZER),
        lambda params, x, key: (observed_loops.compute_loss(params, x), {}),
        workers=workers,
        spread_examples=devices > workers,
    )
    batch = jd.data.shard_batch(EXAMPLES[: observed_loops.BATCH_SIZE], workers=workers)
    return _make_timer(trainer.step, trainer.init(params), trainer.put_batch(batch))


def _make_timer(step: Callable[..., Any], state: Any, batch: Any) -> Callable[[], float]:
    """Returns a function that takes ten steps, and returns the median of this thread's CPU seconds."""

    def time_some_steps() -> float:
        nonlocal state
        seconds = []
        for _ in range(10):
            start_time = time.thread_time()
            state, metrics = step(state, batch)
            seconds.append(time.thread_time() - start_time)
            jax.block_until_ready(metrics)
        return float(np.median(seconds))

    return time_some_steps


def _format_milliseconds(seconds: Any) -> list[str]:
    """The figure of each program, from `[programs, rounds]`; the first program is the reference."""
    seconds = np.asarray(seconds)
    reference = 1e3 * float(np.median(seconds[0]))
    return [alternating.scaled(reference, x / seconds[0]) for x in seconds]


def _format_table(head: Sequence[str], rows: Mapping[str, Pair]) -> str:
    lines = [f"| {' | '.join(head)} |", "|---" + "|--:" * (len(head) - 1) + "|"]
    lines += [f"| {name} | {' | '.join(map(str, cells))} |" for name, cells in rows.items()]
    return "\n".join(lines)
