"""Checks that four times the devices of a worker need at most a third of the memory each.

    python tests/scaling.py 'diloco*' 'sign: *' --layouts default tensor --checks step equal
    python tests/scaling.py features --list

Cases are patterns or groups of `scaling_cases.py`. Programs are compiled from shapes, for workers
of 4 and of 16 devices, and never run. The loss needs no memory, so the figures are the algorithm's own. The
check `equal` takes real steps with a small model, and compares them with unsharded ones. This is a program of
its own because it needs many devices, and because a failure of XLA's partitioner aborts the process.
"""

import argparse
import dataclasses
import fnmatch
import functools
import itertools
import math
import os
import sys
import warnings

if __name__ == "__main__":
    os.environ.update(JAX_PLATFORMS="cpu", NPROC="64")
    os.environ.setdefault("JAX_DISABLE_MOST_OPTIMIZATIONS", "1")
    os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "2")

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import jaxpr_as_fun
from jax.sharding import Mesh, NamedSharding
from support.scaling_cases import CASES, GROUPS, model_of

import jaxdist as jd
from jaxdist.execution.resize import convert_state
from jaxdist.execution.sharding.resize_in_place import plan_conversion, small_leaves

LAYOUTS = "default", "gpt", "annotated", "tensor"
CHECKS = "init", "step", "readout", "resize", "equal"
# Neither 4 nor 16 devices divide the layers.
LARGE = (6, 2048, 8192), (6, 8192, 2048), (32768, 2048)
SMALL = (3, 64, 128), (3, 128, 64), (320, 64)
ANNOTATIONS = jax.P(None, "fsdp"), jax.P(None, "fsdp"), jax.P(None, "fsdp")
STEPS = 6


def loss_fn(params, batch, key):
    """Each entry has a gradient of its own, which differs between workers."""
    wide = jnp.result_type(float)
    scale, shift = batch.astype(wide).mean(0)
    terms = [(scale * x.astype(wide) - shift) ** 2 for x in jax.tree.leaves(params)]
    return sum(x.sum() for x in terms) / 2, {}


def mutating_loss(params, batch, key):
    table = params["token_embedding"] / 2 + batch.mean()
    return loss_fn(params, batch, key)[0], {"token_embedding": table}


@functools.lru_cache(8)
def trainer_of(case, layout, workers, devices):
    """A trainer whose workers have this number of devices each."""
    model = 2 ** (devices.bit_length() // 2) if layout == "tensor" else 1
    axes = {"fsdp": devices // model} | ({"model": model} if layout == "tensor" else {})
    grid = np.reshape(jax.devices()[: workers * devices], (workers, *axes.values()))
    options = case.options or {}
    return jd.execute(
        case.make(workers),
        mutating_loss if "mutable" in options else loss_fn,
        workers=workers,
        mesh=Mesh(grid, ("worker", *axes)),
        sharding=jd.models.gpt_sharding(**axes) if layout in ("gpt", "tensor") else None,
        **options,
    )


def shapes_of(sizes, layout, mesh):
    where = [NamedSharding(mesh, x) if layout == "annotated" else None for x in ANNOTATIONS]
    pairs = zip(sizes, where, strict=True)
    return model_of(*(jax.ShapeDtypeStruct(x, jnp.float32, sharding=s) for x, s in pairs))


def lowered(case, layout, check, devices):
    """One program of a case, for the large model."""
    trainer = trainer_of(case, layout, case.workers, devices)
    params = shapes_of(LARGE, layout, trainer.mesh)
    if check == "step":
        return trainer.lower(params, jax.ShapeDtypeStruct((case.workers, 32, 2), jnp.float32))
    state, programs = trainer.abstract_state(params), trainer.programs
    if check == "readout":
        return jax.jit(lambda x: (programs.readout(x), programs.evaluated_at(x))).lower(state)
    if check == "init" or trainer.algorithm.resize is None:  # such a resize is an init
        leaves, structure = jax.tree.flatten(jax.eval_shape(programs.readout, state))
        placed = [
            x.update(sharding=NamedSharding(trainer.mesh, of.spec))
            for x, of in zip(leaves, trainer.spec.axes.layouts, strict=True)
        ]
        where = tuple(x.sharding for x in jax.tree.leaves(state))
        return programs.start.lower(where, structure.unflatten(placed))
    after = trainer_of(case, layout, 2 * case.workers, devices)
    plan = plan_conversion(state, trainer, after)
    small = ([*map(zeros_like, small_leaves(x))] for x in (state, plan.like))
    present = None if trainer.algorithm.alive is None else np.arange(case.workers) != 1
    traced = plan.traced(functools.partial(convert_state, trainer, after, present), *small)
    where = [x.sharding for x in jax.tree.leaves(plan.like)]
    return jax.jit(jaxpr_as_fun(traced), out_shardings=where).lower(*jax.tree.leaves(plan.given))


def zeros_like(x):
    assert x.size < math.prod(LARGE[-1]) / 16, f"a resize copies {x.dtype}{x.shape} to the host"
    return (jnp if jnp.issubdtype(x.dtype, jax.dtypes.prng_key) else np).zeros(x.shape, x.dtype)


def megabytes(program):
    """The arguments, results and temporaries of one device."""
    memory = program.compile().memory_analysis()
    held = memory.argument_size_in_bytes + memory.output_size_in_bytes - memory.alias_size_in_bytes
    return (held + memory.temp_size_in_bytes) / 1e6


def trained(case, layout, devices):
    """The readout and each worker's model after some steps, in float64, where rounding decides nothing."""
    trainer, draw = trainer_of(case, layout, case.workers, devices), np.random.default_rng(0)
    shapes = shapes_of(SMALL, layout, trainer.mesh)
    state = trainer.init(
        jax.tree.map(lambda x: jax.device_put(draw.normal(size=x.shape), x.sharding), shapes)
    )
    for _ in range(STEPS):
        # The sums of these numbers are exact in any order.
        batch = draw.integers(1, 64, (case.workers, 8, 2)) / 32
        state, _ = jax.block_until_ready(trainer.step(state, batch))
    models = trainer.readout(state), trainer.gradient_at(state)
    return np.concatenate([np.ravel(x) for x in jax.tree.leaves(models)])


def verdict(case, layout, check):
    """Whether a check passes, and its figures."""
    if check == "equal":
        with jax.enable_x64():
            error = np.abs(trained(case, layout, 4) - trained(case, "default", 1)).max()
        return error < 1e-6, f"{error:.0e}"
    few, many = (megabytes(lowered(case, layout, check, devices)) for devices in (4, 16))
    return many <= few / 3, f"{few:.0f} -> {many:.0f} MB"


def main():
    jax.config.update("jax_num_cpu_devices", 256)
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("cases", nargs="+")
    parser.add_argument("--layouts", nargs="+", choices=LAYOUTS, default=["default"])
    parser.add_argument("--checks", nargs="+", choices=CHECKS, default=CHECKS)
    parser.add_argument("--workers", type=int, help="instead of the case's own number")
    parser.add_argument("--list", action="store_true", help="print the names only")
    given, failed = parser.parse_args(), False
    names = [name for x in given.cases for name in GROUPS.get(x) or fnmatch.filter(CASES, x)]
    for name, layout in itertools.product(names, given.layouts):
        case = dataclasses.replace(CASES[name], workers=given.workers or CASES[name].workers)
        print(f"{name} ({layout})", end="", flush=True)
        with warnings.catch_warnings(record=True, action="always") as caught:
            for check in () if given.list else given.checks:
                try:
                    passes, figures = verdict(case, layout, check)
                except Exception as error:
                    if len(names) == 1:
                        raise
                    passes, figures = False, repr(error)[:300]
                print(f" | {check} {figures}{'' if passes else ' FAILS'}", end="", flush=True)
                failed |= not passes
        print("", *{f"  warns: {x.message}" for x in caught if " GB" in str(x.message)}, sep="\n")
    return failed or not names


if __name__ == "__main__":
    sys.exit(main())
