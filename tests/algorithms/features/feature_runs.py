"""Trains one small model with any set of features, on one algorithm of each family.

The loss is a sum of one term for the matrix `body` and one for `head`, so a feature that takes `head` away
from the algorithm does not change `body`. `statistics` follows the
outputs of `body`, which `scale` scales.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from trajectories import mesh_of

import jaxdist as jd
from jaxdist.adapter.split_model import merge
from jaxdist.run.experiment import include_open_round, trainer_of
from jaxdist.run.site_experiment import share_of_site
from jaxdist.sites.exchange.outer_programs import OuterPrograms
from jaxdist.sites.exchange.site_workers import SiteWorkers

WORKERS, RESIZED, PERIOD, STEPS = 6, 4, 2, 4
DECAY, SPARSITY, NORM, INTERPOLATION = 0.6, 0.5, 0.3, 0.75
LOST, BYZANTINE, BAD = 5, 0, 1  # workers
DRAW = np.random.default_rng(0).normal
START = {"body": DRAW(size=(4, 4)), "head": DRAW(size=(4, 2))}
SCALE = 1 + DRAW(size=4) / 4
X = DRAW(size=(WORKERS, 4, 4)) + DRAW(size=(WORKERS, 1, 4)) / 2
Y = DRAW(size=(WORKERS, 4, 4))


class Setup(NamedTuple):
    """What is trained.

    Attributes:
      family: a key of `FAMILIES`.
      features: names of features.
      workers: the number of workers at the start.
      decay: of the EMA.
      sent: the fraction of the numbers that the compressor sends.
    """

    family: str
    features: frozenset[str]
    workers: int = WORKERS
    decay: float = DECAY
    sent: float = 0.25

    def without(self, feature):
        return self._replace(features=self.features - {feature})

    def __contains__(self, feature):
        return feature in self.features


def graph(workers):
    """Every link has the same weight for any number of workers, so losing one leaves the smaller graph."""
    return jd.topology.from_matrix(np.eye(workers) * (1 - workers / 8) + 1 / 8)


class Family(NamedTuple):
    """`make(optimizer, workers, **options)` -> its algorithm, and the options that it has."""

    make: Callable[..., jd.Algorithm]
    options: tuple[str, ...] = ()


def _federated(inner, workers, noise=(), **options):
    server = optax.chain(*noise, optax.sgd(1.0, momentum=0.5))
    return jd.federated(inner, server, local_steps=PERIOD, **options)


FAMILIES = {
    "all_reduce": Family(
        lambda inner, n, **x: jd.all_reduce(inner, **x), ("reducer", "compressor")
    ),
    "diloco": Family(
        lambda inner, n, **x: jd.diloco(
            inner, optax.sgd(0.7, momentum=0.5, nesterov=True), period=PERIOD, **x
        ),
        ("reducer", "compressor"),
    ),
    "federated": Family(_federated, ("reducer", "noise")),
    "gossip": Family(lambda inner, n, **x: jd.gossip(inner, graph(n), **x), ("compressor",)),
    "sign_majority": Family(lambda inner, n: jd.sign_majority(inner)),
    "downpour": Family(lambda inner, n: jd.downpour(inner, clock=jd.clock.constant(n))),
}


def optimizer_of(setup):
    """The optimizer, and the function from its state to the evaluated parameters, if it has one."""
    made, eval_params = optax.sgd(0.02, momentum=0.5), None
    if "schedule_free" in setup:
        made = optax.contrib.schedule_free(
            optax.sgd(0.05), 0.05, b1=INTERPOLATION, state_dtype=float
        )

        def eval_params(state, params):
            state = state.inner_state if "skipping" in setup else state
            state = state.inner if "pruning" in setup else state
            return optax.contrib.schedule_free_eval_params(state, params)

    if "pruning" in setup:
        made = jd.pruning.magnitude(made, SPARSITY, every=1)
    if "skipping" in setup:
        made = optax.apply_if_finite(made, 100)
    return (jd.privacy.clipped(made, norm=NORM) if "privacy" in setup else made), eval_params


def algorithm_of(setup, workers):
    options = {}
    if "robust" in setup:
        options["reducer"] = jd.robust.median()
    if "compressor" in setup:
        top_k = jd.compress.top_k(setup.sent)
        has_feedback = setup.family != "gossip"
        options["compressor"] = jd.compress.error_feedback(top_k) if has_feedback else top_k
    if "privacy" in setup and "noise" in FAMILIES[setup.family].options:
        options["noise"] = [jd.privacy.gaussian_noise(norm=NORM, multiplier=1, clients=4, seed=0)]
    inner, eval_params = optimizer_of(setup)
    algorithm = FAMILIES[setup.family].make(inner, workers, **options)
    # In the order that earlier releases rejected.
    if "faults" in setup and workers > LOST:
        algorithm = jd.faulty(algorithm, jd.faults.workers_lost([LOST]))
    if "byzantine" in setup:
        algorithm = jd.byzantine(algorithm, [BYZANTINE], jd.attacks.sign_flip())
    if "simulated_time" in setup:
        algorithm = jd.timed(algorithm, jd.clock.speeds([0.5] + [1.0] * (workers - 1)))
    if "ema" in setup:
        algorithm = jd.averaged(algorithm, decay=setup.decay)
    return jd.with_eval_params(algorithm, eval_params) if eval_params else algorithm


def head_loss(head, batch):
    return jnp.mean((batch["x"] @ head - batch["y"][:, :2]) ** 2)


def loss(params, batch, key):
    scale = params.get("scale", SCALE.astype(params["body"].dtype))
    outputs = batch["x"] @ params["body"] * scale[None]
    body = jnp.mean(batch["sign"][:, :1] * (outputs - batch["y"]) ** 2)
    aux = {"bytes_of_a_number": jnp.float32(outputs.dtype.itemsize)}
    if "statistics" in params:
        aux["statistics"] = (params["statistics"] + outputs.mean(0).astype(float)) / 2
    return body + batch["sign"][0, 1] * head_loss(params["head"], batch), aux


def examples(*, bad=1.0, flipped=(), lost=1.0):
    """The batch of every step.

    Args:
      bad: a factor for the data of the worker `BAD`.
      flipped: the terms of the loss, 0 for the body and 1 for the head, that `BYZANTINE` negates.
      lost: a factor for the data of `LOST`.
    """
    factors, sign = np.ones((WORKERS, 1, 1)), np.ones((WORKERS, 4, 2))
    factors[BAD], factors[LOST], sign[BYZANTINE, :, [*flipped]] = bad, lost, -1
    return {"x": X * factors, "y": Y * factors, "sign": sign}


class Constant(NamedTuple):
    """A stream of one batch."""

    workers: int

    def batch(self, step):
        return rows(examples(), range(self.workers))


def rows(tree, workers):
    return jax.tree.map(lambda x: x[[*workers]], tree)


def start(setup):
    more = {"frozen": {"scale": SCALE}, "mutable": {"statistics": np.zeros(4)}}
    more["after_update"] = {"target": np.zeros(4)}
    return START | {k: x for name in more.keys() & setup.features for k, x in more[name].items()}


def follow(model):
    return {**model, "target": (model["target"] + model["body"][0]) / 2}


def rows_apart(path, shape):
    return jax.P("fsdp") if len(shape) == 2 else jax.P()


def experiment_of(setup, workers, *, folder="unused", steps=STEPS):
    task = jd.tasks.Task(
        init=lambda key: jax.tree.map(jnp.asarray, start(setup)),
        loss_fn=loss,
        stream=Constant(workers),
        frozen=["scale"] * ("frozen" in setup),
        mutable=["statistics"] * ("mutable" in setup) + ["target"] * ("after_update" in setup),
        after_update=follow if "after_update" in setup else None,
        personal=["head"] * ("personal" in setup),
    )
    execution = jd.Execution(
        accumulate=1 + ("accumulation" in setup),
        compute_dtype=jnp.float32 if "compute_dtype" in setup else None,
        model_axes=(("fsdp", 2),) * ("fsdp" in setup),
        sharding=rows_apart if "fsdp" in setup else None,
    )
    # An aggregator combines the means of sites, so it needs a site for each worker.
    sites = workers if "robust" in setup else 1
    return jd.Experiment(
        algorithm=algorithm_of(setup, workers),
        task=task,
        steps=steps,
        workers=workers,
        execution=execution,
        joint=jd.Joint(folder, site=0, sites=sites) if "joint" in setup else None,
        writers=(),
    )


@functools.cache
def programs_of(setup, workers):
    """The trainer of a site, and its outer steps if it is one of `jd.Joint`."""
    site = share_of_site(experiment_of(setup, workers))
    mesh = mesh_of(2 - site.workers % 2)
    axes = ["examples"] * ("spreading" in setup) + ["fsdp"] * ("fsdp" in setup)
    if axes:
        shape = (mesh.size, *[2] * len(axes))
        devices = np.array(jax.devices()[: np.prod(shape)]).reshape(shape)
        mesh = jax.sharding.Mesh(devices, ("worker", *axes))
    trainer = trainer_of(site, mesh=mesh)
    return trainer, OuterPrograms(SiteWorkers.from_trainer(trainer)) if "joint" in setup else None


class Record(NamedTuple):
    """A run at one step, in NumPy: `gradient_at`, `readout` and `evaluated_at`."""

    points: dict
    readout: dict
    models: dict


class Run(NamedTuple):
    """The records before each step and after the last; `resized` has those from a resize on."""

    records: list[Record]
    resized: list[Record]
    metrics: dict
    state: Any


def run(setup, *, has_all_steps=False, **data):
    """Trains for `STEPS`, and with "resize" one more round with fewer workers; `data` is for `examples`.

    Without `has_all_steps`, the models of the records lack the steps of an open round.
    """
    return _run(setup, has_all_steps, *sorted(data.items()))


@functools.cache
def _run(setup, has_all_steps, *data):
    batch = examples(**dict(data))
    trainer, _ = programs_of(setup, setup.workers)
    states = [trainer.init(start(setup)) for _ in range(setup.workers // trainer.workers)]
    records, states, metrics = _trained(setup, setup.workers, states, batch, STEPS, has_all_steps)
    if "resize" not in setup:
        return Run(records, [], metrics, states[0])
    state = jd.resize(states[0], trainer, programs_of(setup, RESIZED)[0]).state
    resized, states, _ = _trained(setup, RESIZED, [state], batch, PERIOD, has_all_steps)
    return Run(records, resized, metrics, states[0])


def _trained(setup, workers, states, batch, steps, has_all_steps):
    """Steps of all sites, which exchange their messages in memory."""
    trainer, outer = programs_of(setup, workers)
    shares = np.split(np.arange(workers), len(states))

    programs = (include_open_round(trainer) if has_all_steps else trainer).programs

    def record():
        def of_all(read):
            return jax.tree.map(lambda *x: np.concatenate(x), *map(read, states))

        readout = jax.tree.map(np.array, merge(programs.readout(states[-1])))
        models = of_all(lambda state: merge(programs.evaluated_at(state)))
        return Record(of_all(trainer.gradient_at), readout, models)

    records = [record()]
    for step in range(1, steps + 1):
        stepped = [
            trainer.step(x, rows(batch, mine)) for x, mine in zip(states, shares, strict=True)
        ]
        states = [state for state, _ in stepped]
        if outer and step % PERIOD == 0:
            total = None
            for state in states:
                total = outer.add(total, outer.encode(state)[0].mean)
            states = [outer.take(x, *outer.aggregate(total, len(states), x)) for x in states]
        records.append(record())
    return records, states, stepped[0][1]
