"""How the cost of a step grows with workers, devices, leaves, parameters, neighbors and rounds."""

import itertools
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Literal, NamedTuple

os.environ.setdefault("JAX_PLATFORMS", "cpu")

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import NamedSharding, PartitionSpec

import jaxdist as jd
from benchmarks import alternating

# Readable on white and on black.
INK, COLORS = "#7d8590", ("#2f81f7", "#db6d28")
PICTURE = Path(__file__).resolve().parents[1] / "docs" / "growth.svg"
BASELINE = "hand-written JAX"
RULE = optax.sgd(0.1, momentum=0.9)
# Each measurement takes so many steps that it lasts about this long.
LEAST_SECONDS = 0.05
# How often the time until the first step is measured.
FIRST_STEPS = 3
Row = Literal["workers", "devices", "parameters", "leaves", "neighbors", "rounds"]
ROWS: tuple[Row, ...] = ("workers", "devices", "parameters", "leaves", "neighbors", "rounds")


class Growth(NamedTuple):
    """A cost at several sizes.

    Attributes:
      what: what grows, and what costs: the title of a panel of the plot.
      sizes: ascending.
      costs: at each size, in `unit`.
      unit: "s", or "kB" of program text.
      of: tells the lines of a panel apart.
    """

    what: str
    sizes: Sequence[int]
    costs: Sequence[float]
    unit: str = "s"
    of: str = ""

    def slope(self) -> float:
        """The exponent of the cost over the upper half of the sizes: 1 if it is proportional.

        >>> round(Growth("", (1, 10, 100, 1000), (5, 5, 10, 100)).slope(), 2)
        1.0
        """
        first = len(self.sizes) // 2
        logs = np.log(self.sizes[first:]), np.log(self.costs[first:])
        return float(np.polyfit(*logs, 1)[0])


def loss(params: Any, batch: Any, key: Any) -> tuple[jax.Array, dict[str, Any]]:
    """A network of one square matrix for each leaf."""
    for w in params:
        batch = jnp.tanh(batch @ w)
    return jnp.mean(batch**2), {}


def parameters(leaves: int, width: int) -> list[jax.Array]:
    """Square matrices."""
    return [jnp.eye(width) for _ in range(leaves)]


def trainer_of(algorithm: jd.Algorithm, workers: int, devices: int = 1) -> jd.Trainer:
    """A trainer on some of the devices."""
    mesh = jax.make_mesh((devices,), ("worker",), devices=jax.devices()[:devices])
    return jd.execute(algorithm, loss, workers=workers, mesh=mesh)


def stepping(trainer: jd.Trainer, params: Any, batch: np.ndarray) -> Callable[[], int]:
    """`repeated` for the steps of a trainer."""
    return repeated(trainer.step, trainer.init(params), trainer.put_batch(batch))


def repeated(step: Callable[..., Any], state: Any, batch: Any) -> Callable[[], int]:
    """A function that takes as many steps as last for `LEAST_SECONDS`, and returns their number."""
    states = [state]

    def run(steps: int) -> int:
        for _ in range(steps):
            states[0], _ = step(states[0], batch)
        jax.block_until_ready(states[0])
        return steps

    run(2)  # compiles
    began = time.perf_counter()
    run(1)
    steps = int(LEAST_SECONDS / (time.perf_counter() - began)) + 1
    return lambda: run(steps)


def step_seconds(programs: dict[Any, Callable[[], int]], rounds: int) -> list[float]:
    """The seconds of a step of each program: the medians of rounds in which all take turns."""
    steps = {name: program() for name, program in programs.items()}
    measured = alternating.seconds({str(name): run for name, run in programs.items()}, rounds)
    return [float(np.median(measured[str(name)])) / steps[name] for name in programs]


def plain_step(
    state: Any, batch: jax.Array, *, mean: Callable[[jax.Array], jax.Array] = lambda x: x
) -> tuple[Any, jax.Array]:
    """A step of plain JAX on one batch, or with a `mean` over devices on the part of this device."""
    params, memory = state
    value, grads = jax.value_and_grad(lambda params: mean(loss(params, batch, None)[0]))(params)
    updates, memory = RULE.update(grads, memory, params)
    return (optax.apply_updates(params, updates), memory), value


def plain_ring(state: Any, batches: jax.Array) -> tuple[Any, jax.Array]:
    """The same for many networks, each of which then averages with its two neighbors."""
    (params, memory), values = jax.vmap(plain_step)(state, batches)
    mixed = jax.tree.map(lambda x: (jnp.roll(x, 1, 0) + x + jnp.roll(x, -1, 0)) / 3, params)
    return (mixed, memory), values


def by_hand(params: Any, batch: np.ndarray) -> Callable[[], int]:
    """`repeated` for plain JAX: the examples of all workers in one batch."""
    return repeated(jax.jit(plain_step, donate_argnums=0), (params, RULE.init(params)), batch)


def spread_by_hand(params: Any, batch: np.ndarray) -> Callable[[], int]:
    """`repeated` for plain JAX on all devices, each with an equal part of the examples."""
    mesh = jax.make_mesh((jax.device_count(),), ("worker",))
    whole, split = PartitionSpec(), PartitionSpec("worker")
    averaged = partial(plain_step, mean=partial(jax.lax.pmean, axis_name="worker"))
    compiled = jax.jit(
        jax.shard_map(averaged, mesh=mesh, in_specs=(whole, split), out_specs=(whole, whole)),
        donate_argnums=0,
    )
    taken = itertools.count()

    def step(state: Any, batch: jax.Array) -> tuple[Any, jax.Array]:
        state, value = compiled(state, batch)
        # XLA on CPU aborts if many steps with a collective are in flight.
        return state, jax.block_until_ready(value) if next(taken) % 8 == 0 else value

    start = jax.device_put((params, RULE.init(params)), NamedSharding(mesh, whole))
    return repeated(step, start, jax.device_put(batch, NamedSharding(mesh, split)))


def ring_by_hand(params: Any, batches: np.ndarray) -> Callable[[], int]:
    """`repeated` for plain JAX: a network for each worker."""
    many = jax.tree.map(lambda x: jnp.repeat(x[None], len(batches), 0), params)
    return repeated(jax.jit(plain_ring, donate_argnums=0), (many, RULE.init(many)), batches)


def first_step(leaves: int) -> float:
    """The seconds until the first step of jaxdist is done, with two workers on one device."""
    params, batch = parameters(leaves, 8), np.ones((2, 4, 8), np.float32)
    jax.clear_caches()
    began = time.perf_counter()
    trainer = trainer_of(jd.all_reduce(RULE), 2)
    jax.block_until_ready(trainer.step(trainer.init(params), batch))
    return time.perf_counter() - began


def first_by_hand(leaves: int) -> float:
    """The same for plain JAX, with all examples in one batch."""
    params, batch = parameters(leaves, 8), np.ones((8, 8), np.float32)
    jax.clear_caches()
    began = time.perf_counter()
    state = params, jax.jit(RULE.init)(params)
    jax.block_until_ready(jax.jit(plain_step, donate_argnums=0)(state, batch))
    return time.perf_counter() - began


def beside_hand(
    what: str, ours: dict[int, Callable[[], int]], hand: dict[int, Callable[[], int]], rounds: int
) -> list[Growth]:
    """The growth of the steps of jaxdist, and of the same steps in plain JAX."""
    return [
        Growth(what, [*programs], step_seconds(programs, rounds), of=of)
        for of, programs in (("jaxdist", ours), (BASELINE, hand))
    ]


def of_workers(rounds: int) -> list[Growth]:
    """Workers on one device, each with a network of its own."""
    sizes = (1, 4, 16, 64, 256, 1024, 4096)
    programs = {
        n: stepping(
            trainer_of(jd.gossip(RULE, jd.topology.ring(n)), n),
            parameters(2, 32),
            np.ones((n, 8, 32), np.float32),
        )
        for n in sizes
    }
    hand = {n: ring_by_hand(parameters(2, 32), np.ones((n, 8, 32), np.float32)) for n in sizes}
    return beside_hand("workers on one device", programs, hand, rounds)


def of_devices(rounds: int) -> list[Growth]:
    """A process for each number of simulated devices, which is fixed when JAX starts."""
    sizes = (1, 2, 4, 8, 16, 32, 64)
    costs = []
    for count in sizes:
        given = {"NPROC": str(2 * count), "JAX_NUM_CPU_DEVICES": str(count)}
        command = [sys.executable, "-m", "benchmarks.growth", str(count), str(rounds)]
        done = subprocess.run(
            command, env={**os.environ, **given}, stdout=subprocess.PIPE, text=True, check=True
        )
        costs.append(json.loads(done.stdout))
    what = "simulated devices, a worker on each"
    ours, hand = zip(*costs, strict=True)
    return [Growth(what, sizes, ours, of="jaxdist"), Growth(what, sizes, hand, of=BASELINE)]


def on_devices(count: int, rounds: int) -> list[float]:
    """The seconds of a step of as many workers as devices, by jaxdist and by hand."""
    trainer = trainer_of(jd.all_reduce(RULE), count, count)
    batch = np.ones((count, 64, 256), np.float32)
    programs = {
        "jaxdist": stepping(trainer, parameters(2, 256), batch),
        BASELINE: spread_by_hand(parameters(2, 256), batch.reshape(-1, 256)),  # donates them
    }
    return step_seconds(programs, rounds)


def of_parameters(rounds: int) -> list[Growth]:
    """Parameters in four matrices, two workers on one device."""
    widths = (50, 158, 500, 1581, 5000)
    sizes = [4 * width**2 for width in widths]
    programs = {
        size: stepping(
            trainer_of(jd.all_reduce(RULE), 2),
            parameters(4, width),
            np.ones((2, 1, width), np.float32),
        )
        for size, width in zip(sizes, widths, strict=True)
    }
    hand = {
        size: by_hand(parameters(4, width), np.ones((2, width), np.float32))
        for size, width in zip(sizes, widths, strict=True)
    }
    return beside_hand("parameters", programs, hand, rounds)


def of_leaves(rounds: int) -> list[Growth]:
    """A step, and the time until the first one is done, compared with plain JAX."""
    sizes = (10, 30, 100, 300, 1000)
    # Before the steps, which would have to be compiled again.
    first = [
        [(first_step(size), first_by_hand(size)) for size in sizes] for _ in range(FIRST_STEPS)
    ]
    ours, hand = np.median(first, axis=0).T.tolist()
    batch = np.ones((2, 4, 8), np.float32)
    programs, plain = {}, {}
    for leaves in sizes:
        params = parameters(leaves, 8)
        programs[leaves] = stepping(trainer_of(jd.all_reduce(RULE), 2), params, batch)
        plain[leaves] = by_hand(params, batch.reshape(8, 8))
    return [
        *beside_hand("leaves", programs, plain, rounds),
        Growth("leaves (time to the first step)", sizes, ours, of="jaxdist"),
        Growth("leaves (time to the first step)", sizes, hand, of=BASELINE),
    ]


def of_neighbors(rounds: int) -> list[Growth]:
    """The degree of a graph of 64 workers on one device."""
    sizes = (2, 4, 8, 16, 32)
    programs = {
        degree: stepping(
            trainer_of(jd.gossip(RULE, jd.topology.random_regular(64, degree, seed=0)), 64),
            parameters(2, 64),
            np.ones((64, 1, 64), np.float32),
        )
        for degree in sizes
    }
    return [Growth("neighbors in the graph", sizes, step_seconds(programs, rounds))]


def of_rounds(rounds: int) -> list[Growth]:
    """The period of a graph: a step, and the text of the program for few and for many leaves."""
    sizes = (8, 32, 128)
    programs, texts = {}, {2: [], 100: []}
    for period in sizes:
        graph = jd.topology.random_matching(8, period, seed=0)
        for leaves, lengths in texts.items():
            trainer, params = trainer_of(jd.gossip(RULE, graph), 8), parameters(leaves, 8)
            batch = np.ones((8, 1, 8), np.float32)
            lengths.append(len(trainer.lower(params, batch).as_text()) / 1000)
            if leaves == 2:
                programs[period] = stepping(trainer, params, batch)
    return [
        Growth("rounds of the graph", sizes, step_seconds(programs, rounds)),
        *(
            Growth("rounds (size of the program)", sizes, lengths, "kB", f"{leaves} leaves")
            for leaves, lengths in texts.items()
        ),
    ]


MEASURES: dict[Row, Callable[[int], list[Growth]]] = {
    "workers": of_workers,
    "devices": of_devices,
    "parameters": of_parameters,
    "leaves": of_leaves,
    "neighbors": of_neighbors,
    "rounds": of_rounds,
}


def panels(growths: Sequence[Growth]) -> dict[str, list[Growth]]:
    """The growths by `what`: the lines of a panel of the plot, and of a row of the table."""
    lines: dict[str, list[Growth]] = {}
    for growth in growths:
        lines.setdefault(growth.what, []).append(growth)
    return lines


def rows_of(what: str, lines: Sequence[Growth]) -> list[str]:
    """The rows of the table for one panel; hand-written JAX stands next to jaxdist.

    >>> hand = Growth("leaves", (1, 10, 100), (1, 2, 20), of=BASELINE)
    >>> rows_of("leaves", [hand._replace(costs=(1, 3, 30), of="jaxdist"), hand])
    ['| leaves | 100 | 30 s | 1.00 | 20 s | 1.00 |']
    >>> rows_of("rounds", [hand._replace(costs=(1, 1e-3, 1e-3), of="2 leaves")])
    ['| rounds, 2 leaves | 100 | 1 ms | 0.00 |  |  |']
    """

    def cells(growth: Growth) -> str:
        cost, unit = growth.costs[-1], growth.unit
        shown = f"{1000 * cost:.3g} ms" if unit == "s" and cost < 1 else f"{cost:,.3g} {unit}"
        return f"{shown} | {growth.slope():z.2f}"

    baseline = next((cells(x) for x in lines if x.of == BASELINE), " | ")
    return [
        f"| {what}{'' if x.of in ('', 'jaxdist') else f', {x.of}'} | {x.sizes[-1]:,} | {cells(x)} | "
        f"{baseline} |"
        for x in lines
        if x.of != BASELINE
    ]


def draw(growths: Sequence[Growth], file: Path) -> None:
    """Draws costs over sizes, with a dotted line where the cost grows in proportion."""
    import matplotlib as mpl
    from matplotlib.figure import Figure

    parts = panels(growths)
    style: dict[Any, Any] = {"svg.fonttype": "none", "svg.hashsalt": "growth", "font.size": 9}
    style |= dict.fromkeys(("text.color", "axes.edgecolor", "axes.labelcolor"), INK)
    style |= dict.fromkeys(("xtick.color", "ytick.color"), INK)
    style |= dict.fromkeys(("axes.spines.top", "axes.spines.right"), False)
    with mpl.rc_context(style):
        figure = Figure(figsize=(11, 5), layout="constrained")
        places = figure.subplots(2, -(-len(parts) // 2), squeeze=False).ravel()
        for axes, (what, lines) in zip(places, parts.items(), strict=False):
            axes.set_title(what, fontsize=9)
            _draw_panel(axes, lines)
        for axes in places[len(parts) :]:
            axes.remove()
        figure.savefig(file, transparent=True, metadata={"Date": None})


def _draw_panel(axes: Any, lines: Sequence[Growth]) -> None:
    sizes, unit = np.array(lines[0].sizes), lines[0].unit
    for place, (growth, color) in enumerate(zip(lines, COLORS, strict=False)):
        axes.loglog(growth.sizes, growth.costs, marker="o", markersize=3, color=color)
        # Costs rise, so nothing is in this corner.
        corner = (0.98, 0.06 + 0.1 * place)
        axes.annotate(growth.of, corner, xycoords="axes fraction", ha="right", color=color)
    upper = sizes[len(sizes) // 2 :]
    axes.plot(upper, lines[0].costs[-1] * upper / upper[-1], ":", color=INK, linewidth=1)
    costs = np.log10([cost for growth in lines for cost in growth.costs])
    low, high = np.floor(costs.min()), np.ceil(costs.max())
    ticks = 10.0 ** np.arange(low, high + 1)
    axes.minorticks_off()
    axes.set_ylim(ticks[0], ticks[-1])
    axes.set_yticks(ticks, [f"{tick:,g} {unit}" for tick in ticks])
    axes.set_xticks(sizes[[0, -1]], [f"{size:,}" for size in sizes[[0, -1]]])


def measure(*, rows: tuple[Row, ...] = ROWS, rounds: int = 5) -> str:
    """How the cost of a step grows. If all rows are measured, docs/growth.svg is drawn.

    Args:
      rows: what grows
      rounds: how often each step is timed
    """
    growths = [growth for name in rows for growth in MEASURES[name](rounds)]
    return section(growths, picture={*rows} == {*ROWS})


def section(growths: Sequence[Growth], *, picture: bool) -> str:
    """The text of the section; with `picture` it also draws and shows docs/growth.svg."""
    if picture:
        draw(growths, PICTURE)
    shown = f"![The cost of a step against each size]({PICTURE.name})\n\n" if picture else ""
    head = f"| what grows | largest size | jaxdist | slope | {BASELINE} | slope |"
    rows = (row for what, lines in panels(growths).items() for row in rows_of(what, lines))
    table = "\n".join([head, "|---" + "|--:" * 5 + "|", *rows])
    return f"{shown}{table}"


if __name__ == "__main__":
    print(json.dumps(on_devices(*map(int, sys.argv[1:]))))
