"""Arrays that XLA uses in place: their memory is used again, but not while anything refers to it."""

import numpy as np
import pytest

from jaxdist.data import aligned_arrays

SIZE = 123_455  # of no other test


def test_memory_is_used_again_when_its_last_view_is_gone():
    first = aligned_arrays.copy(np.arange(SIZE))
    address, view = first.ctypes.data, first.reshape(5, -1)[2:, ::7]
    del first
    second = aligned_arrays.copy(np.zeros(SIZE, int))
    assert second.ctypes.data != address
    assert view[0, 0] == 2 * SIZE // 5
    del view
    assert aligned_arrays.copy(np.ones(SIZE, int)).ctypes.data == address


def test_copies_have_any_dtype_and_shape_and_large_ones_are_aligned():
    large = np.ones((3, 1 << 20), bool).T, np.arange(1 << 17)[::2]
    for x in (np.float32(3), np.zeros((2, 0), np.int8), np.arange(7)[::2], *large):
        copy = aligned_arrays.copy(np.asarray(x))
        np.testing.assert_array_equal(copy, x)
        assert copy.dtype == x.dtype
        assert copy.flags.writeable
        assert copy.flags.c_contiguous
        assert x.nbytes < aligned_arrays.LARGE or copy.ctypes.data % 64 == 0


def test_an_array_is_constant_only_if_nothing_can_write_to_its_memory(tmp_path):
    array = np.arange(SIZE)
    view = array[3:]
    view.flags.writeable = False
    assert not aligned_arrays.is_constant(view)
    assert aligned_arrays.is_constant(aligned_arrays.freeze(aligned_arrays.copy(array)))
    np.save(tmp_path / "x.npy", array)
    assert aligned_arrays.is_constant(np.load(tmp_path / "x.npy", mmap_mode="r")[2:])
    assert not aligned_arrays.is_constant(np.load(tmp_path / "x.npy", mmap_mode="r+"))


@pytest.mark.parametrize("dtype", [np.float32, np.uint8, object])
def test_rows_are_taken_as_by_an_index(dtype):
    x = np.arange(3 * 70_000).reshape(3, -1).astype(dtype)
    rows = np.array([[2, 0], [1, 1]])
    np.testing.assert_array_equal(aligned_arrays.take(x, rows), x[rows])
