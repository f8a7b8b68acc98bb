"""Operations on arrays that are split over the devices of a worker equal NumPy's on whole arrays."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import jaxdist as jd
from jaxdist import worker
from jaxdist.communication.reduction import leaf_assignment, shards
from jaxdist.execution.worker_map import over_workers
from jaxdist.worker import buckets, layout, segments, selection, whole_matrices

pytestmark = pytest.mark.medium

SIZE = layout.SMALL_SIZE + 1005  # The four devices of a worker split this, but do not divide it.


def draw(*shape, seed=0):
    return np.random.default_rng(seed).normal(size=shape).astype(np.float32)


def run(function, *arrays, **options):
    """The results of workers of four devices each, for arguments `[workers, ...]`."""
    mesh = jd.make_mesh((2, 2, 2), ("worker", "fsdp", "model"))
    workers = len(jax.tree.leaves(arrays)[0])
    mapped = over_workers(function, (0,) * len(arrays), 0, workers=workers, mesh=mesh, **options)
    return jax.tree.map(np.asarray, jax.jit(mapped)(*arrays))


@pytest.mark.parametrize("count", [7, SIZE - 100])
def test_the_largest_entries_are_selected_and_written_back(count):
    def keep_largest(x):
        values, indices = selection.top_entries(x, count)
        return values, indices, selection.from_entries(values, indices, SIZE)

    arrays = draw(2, SIZE)
    arrays[1, -count:] *= 1000  # The last devices hold the largest entries of this worker.
    for x, values, indices, kept in zip(arrays, *run(keep_largest, arrays), strict=True):
        largest = np.argsort(-np.abs(x))[:count]
        assert sorted(indices) == sorted(largest)
        np.testing.assert_array_equal(values, x[indices])
        np.testing.assert_array_equal(kept, np.where(np.isin(np.arange(SIZE), largest), x, 0))


@pytest.mark.parametrize("unit", [1, segments.BLOCK], ids=["entries", "blocks"])
def test_arrays_are_joined_and_cut_at_other_places(unit):
    def scale(size):
        return size // unit * unit

    def join_and_cut(*arrays):
        joined = segments.concatenate_flat(arrays, scale(12_001))
        return joined, segments.cut(joined, [scale(301), scale(9_001), scale(2_003)])

    arrays = draw(2, scale(SIZE)), draw(2, 2, scale(131), seed=1), draw(2, scale(6_007), seed=2)
    joined, parts = run(join_and_cut, *arrays)
    expected = np.concatenate([x.reshape(2, -1) for x in arrays], 1)
    expected = np.pad(expected, [(0, 0), (0, scale(12_001) - expected.shape[1])])
    np.testing.assert_array_equal(joined, expected)
    assert [x.shape[1] for x in parts] == [scale(301), scale(9_001), scale(2_003)]
    np.testing.assert_array_equal(
        np.concatenate(parts, 1), expected[:, : sum(x[0].size for x in parts)]
    )


def test_columns_of_stacks_keep_their_rows_together():
    def sum_rows(*stacks):
        matrix, restore = segments.concatenate_columns(stacks)
        return restore(matrix.sum(0))

    stacks = draw(2, 3, 64, 80), draw(2, 3, SIZE), draw(2, 3, 5), draw(2, 3)
    for total, stack in zip(run(sum_rows, *stacks), stacks, strict=True):
        np.testing.assert_allclose(total, stack.sum(1), atol=1e-5)


def test_flat_shards_hold_the_leaves_in_order_and_are_joined_again():
    def both_ways(tree):
        rows = shards.split(tree, 4)
        return rows, shards.join([x + 1 for x in rows], tree)

    tree = [draw(2, SIZE), draw(2, 3, 4, seed=1)]
    [rows], joined = run(both_ways, tree)
    entries = np.concatenate([x.reshape(2, -1) for x in tree], 1)
    padded = np.pad(entries, [(0, 0), (0, -entries.shape[1] % 4)])
    np.testing.assert_array_equal(rows, padded.reshape(2, 4, -1))
    jax.tree.map(lambda x, y: np.testing.assert_array_equal(x, y + 1), joined, tree)


@pytest.mark.parametrize(
    ("assignments", "is_mostly_padding"),
    [([[2, 0], [1, 2]], False), ([[2, 1], [0, 0], [0, 1], [0, 0]], True)],
)
def test_each_worker_gets_the_mean_of_its_matrices_and_all_get_them_back(
    assignments, is_mostly_padding
):
    assignments = np.array(assignments)
    workers = len(assignments)
    shapes = [(48, 64), (8, 16)]
    plan = leaf_assignment.Layout(
        assignments, [[jax.ShapeDtypeStruct(x, np.dtype("f4"))] for x in shapes]
    )

    def average(stacks):
        buffers = plan.scattered_mean(stacks, None)
        own = plan.unpack(buffers, worker.index())
        doubled = plan.pack(jax.tree.map(lambda x: 2 * x, own), worker.index())
        return own, plan.gather(doubled)

    stacks = [[draw(workers, n, *x)] for n, x in zip(assignments.sum(0), shapes, strict=True)]
    own, gathered = run(average, stacks)
    assert plan.is_mostly_padding() == is_mostly_padding
    for [stack], [mine], [whole], counts in zip(stacks, own, gathered, assignments.T, strict=True):
        mean = stack.mean(0)
        for i, part in enumerate(np.split(mean, np.cumsum(counts)[:-1])):
            np.testing.assert_allclose(mine[i, : len(part)], part, atol=1e-6)
            assert not mine[i, len(part) :].any()
            np.testing.assert_allclose(whole[i], 2 * mean, atol=1e-6)


@pytest.mark.parametrize(
    ("names", "matrix"),
    [(((), ("fsdp",), ("model",)), (1, 2)), ((("fsdp", "model"), (), ()), (0, 2))],
)
def test_a_function_of_matrices_sees_each_one_whole(names, matrix):
    def accumulate(x, factor, numpy=jnp):
        return factor * numpy.cumsum(numpy.cumsum(x, matrix[0]), matrix[1])

    def of_worker(*arrays):
        stack = whole_matrices.Stack(arrays[0].shape, names, matrix)
        return whole_matrices.map_matrices(accumulate, stack, arrays, jnp.float32(3))

    shape = (3, 4, 6) if matrix == (1, 2) else (4, 3, 6)
    arrays = draw(2, *shape), draw(2, *shape, seed=1)
    for result, x in zip(run(of_worker, *arrays), arrays, strict=True):
        np.testing.assert_allclose(result, [accumulate(row, 3, np) for row in x], atol=1e-4)


def test_small_arrays_of_a_dtype_share_buffers_of_a_limited_size(monkeypatch):
    def both_ways(tree):
        buffers, unpack = buckets.pack(tree)
        return buffers, unpack([2 * x for x in buffers])

    monkeypatch.setattr(buckets, "MAX_BUFFER_BYTES", 40)
    tree = [draw(2, size, seed=size) for size in (2, 3, 5, 8, 1, 4, 6)]
    tree.insert(1, np.int32([[7], [8]]))
    buffers, doubled = run(both_ways, tree, bucket_bytes=32)
    assert [x.shape[1] for x in buffers] == [2 + 3 + 5, 1, 8, 1 + 4, 6]
    jax.tree.map(lambda x, y: np.testing.assert_array_equal(x, 2 * y), doubled, tree)
