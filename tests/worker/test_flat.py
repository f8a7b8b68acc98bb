"""Flattening an array that is split over the devices of a worker."""

import math

import jax
import numpy as np
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

import jaxdist as jd
from jaxdist.execution.worker_map import over_workers
from jaxdist.worker import flat

LAYOUTS = [
    ((4, 32, 256), P(None, None, ("fsdp", "model"))),
    ((3, 52, 211), P(None, ("fsdp", "model"))),
    ((6, 56, 64), P(None, ("fsdp", "model"))),
    ((3, 52, 211), P(None, ("model", "fsdp"))),
    ((5, 66, 130), P(None, "model", "fsdp")),
    ((8, 64, 64), P(("fsdp", "model"))),
    ((1009, 36), P(None, ("fsdp", "model"))),
    ((10004, 3), P(("fsdp", "model"))),
    ((40004,), P(("fsdp", "model"))),
]
PARTLY_WHOLE = [((7, 50, 101), P(None, "model")), ((101, 211), P()), ((20011,), P())]


def compiled(function, shape, spec, workers=2):
    mesh = jd.make_mesh((2, 2, 2), ("worker", "fsdp", "model"))
    x = np.random.default_rng(0).normal(size=(workers, *shape)).astype(np.float32)
    x = jax.device_put(x, NamedSharding(mesh, P("worker", *spec)))
    mapped = over_workers(
        function, (0,), 0, workers=workers, mesh=mesh, layouts=lambda: ((shape, spec),)
    )
    return jax.jit(mapped).lower(x).compile(), x


@pytest.mark.medium
@pytest.mark.parametrize(("parts", "workers"), [(1, 2), (2, 2), (7, 4)])
@pytest.mark.parametrize(("shape", "spec"), LAYOUTS + PARTLY_WHOLE, ids=str)
def test_parts_are_those_of_numpy_and_go_back_to_the_array(shape, spec, parts, workers):
    def both_ways(x):
        cut = flat.to_parts(x, parts)
        return cut, flat.unflatten(cut + 1, shape)

    program, x = compiled(both_ways, shape, spec, workers)
    cut, back = program(x)
    padded = np.pad(
        np.reshape(np.asarray(x), (workers, -1)), [(0, 0), (0, -math.prod(shape) % parts)]
    )
    np.testing.assert_array_equal(cut, padded.reshape(workers, parts, -1))
    np.testing.assert_array_equal(back, np.asarray(x) + 1)


@pytest.mark.medium
@pytest.mark.parametrize(("shape", "spec"), LAYOUTS, ids=str)
def test_a_function_of_rows_gathers_nothing(shape, spec):
    def sort_rows(x):
        rows = flat.map_rows(jax.numpy.sort, flat.to_rows(flat.flatten(x), 37, fill=np.inf))
        return flat.unflatten(flat.from_rows(rows, x.size), shape)

    program, x = compiled(sort_rows, shape, spec)
    for got, given in zip(np.asarray(program(x)), np.asarray(x), strict=True):
        rows = np.split(given.ravel(), range(37, given.size, 37))
        np.testing.assert_array_equal(got.ravel(), np.concatenate([*map(np.sort, rows)]))
    assert "all-gather" not in program.as_text()
    assert "all-reduce" not in program.as_text()
