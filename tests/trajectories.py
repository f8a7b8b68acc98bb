"""Methods on noisy quadratics, step by step, for the checks that compare where they went."""

import functools

import cases
import jax
import numpy as np
import references

import jaxdist as jd
from jaxdist.adapter.split_model import merge


def mesh_of(devices):
    return jax.sharding.Mesh(np.array(jax.devices()[:devices]), ("worker",))


def problem(workers, dimension=5):
    return references.quadratic(workers, dimension, seed=3, noise=0.3)


def batch(data, t, dtype):
    return {k: v.astype(dtype) for k, v in data.arrays(t).items()}


@functools.cache
def compiled_trainer(name, label, workers, devices, x64):
    make = cases.case(name, label).make
    return jd.execute(make(workers), cases.loss, workers=workers, mesh=mesh_of(devices))


def shared_trainer(name, label, *, workers, devices):
    """A trainer that several checks use, so that its step is compiled once for all of them."""
    return compiled_trainer(name, label, workers, devices, jax.config.jax_enable_x64)


def trajectory(algorithm, data, *, devices, steps, dtype=np.float64, parts=(), **options):
    """Points and readouts before every step, and the trainer."""
    trainer = jd.execute(
        algorithm, cases.loss, workers=data.workers, mesh=mesh_of(devices), **options
    )
    return *follow(trainer, data, steps=steps, dtype=dtype, parts=parts), trainer


def read_global_model(trainer, state):
    """The readout without the steps of an open round, as the references compute it."""
    return merge(trainer.programs.readout(state))


def follow(trainer, data, *, steps, dtype=np.float64, parts=()):
    """Points and readouts before every step."""
    state = trainer.init(cases.start(data.dimension, dtype, parts=parts))
    points, readouts = [], []
    for t in range(steps + 1):
        points.append(cases.flat(trainer.gradient_at(state)))
        readouts.append(cases.flat(read_global_model(trainer, state)))
        if t < steps:
            state, _ = trainer.step(state, batch(data, t, dtype))
    return np.stack(points), np.stack(readouts)
