"""Keeps sharded arrays in a temporary file, and brings them back a few columns at a time."""

import contextlib
import tempfile
import weakref
from collections.abc import Iterable, Iterator

import jax
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

from jaxdist.errors import NoRoom


class SpooledRows:
    """Arrays `[workers, columns]` of one sharding. Each process stores the shards of its devices.

    The file has no name, so the system removes it however the process ends.

    Attributes:
      columns: the number of columns in a device's shard.
    """

    def __init__(self, first: jax.Array) -> None:
        self._shape = first.shape
        self._dtype = first.dtype
        self._sharding = first.sharding
        self._devices = [shard.device for shard in first.addressable_shards]
        self._lanes, self.columns = first.sharding.shard_shape(first.shape)
        self._count = 0
        with _explain_disk_errors(), contextlib.ExitStack() as stack:
            self._file = stack.enter_context(tempfile.TemporaryFile(buffering=0))
            weakref.finalize(self, stack.pop_all().close)
        self.append(first)

    def append(self, row: jax.Array) -> None:
        """Stores another array, or raises `NoRoom`."""
        self._seek(self._count, 0, 0, 0)
        for shard in self._fetch_shards(row):
            data = shard.ravel().view(np.uint8).data
            with _explain_disk_errors():
                while data:
                    data = data[self._file.write(data) :]
        self._count += 1

    def pop(self) -> jax.Array:
        """Removes the last array and returns it."""
        self._count -= 1
        shards = (x[:, 0] for x in self._read([self._count], 0, self.columns))
        return self._put_on_devices(shards, self._shape, self._sharding)

    def read_block(self, start: int, width: int) -> jax.Array:
        """Some columns of each device's shard, padded with zeros: `[workers, arrays, columns]`."""
        sharding = self._sharding
        if isinstance(sharding, NamedSharding):
            spec = [*sharding.spec]
            sharding = sharding.update(spec=PartitionSpec(*spec[:1], None, *spec[1:]))
        shape = self._shape[0], self._count, self._shape[1] // self.columns * width
        return self._put_on_devices(self._read(range(self._count), start, width), shape, sharding)

    def join_blocks(self, blocks: Iterable[jax.Array]) -> jax.Array:
        """Makes an array like the stored ones from a result `[workers, columns]` for each block."""
        by_device = zip(*map(self._fetch_shards, blocks), strict=True)
        shards = (np.concatenate(parts, 1)[:, : self.columns] for parts in by_device)
        return self._put_on_devices(shards, self._shape, self._sharding)

    def _fetch_shards(self, row: jax.Array) -> list[np.ndarray]:
        shards = {x.device: x.data for x in jax.device_put(row, self._sharding).addressable_shards}
        return [jax.device_get(shards[device]) for device in self._devices]

    def _read(self, rows: Iterable[int], start: int, width: int) -> Iterator[np.ndarray]:
        rows = [*rows]
        for device in range(len(self._devices)):
            shard = np.zeros((self._lanes, len(rows), width), self._dtype)
            for lane, i in np.ndindex(shard.shape[:2]):
                self._seek(rows[i], device, lane, start)
                data = shard[lane, i, : self.columns - start].view(np.uint8).data
                while count := self._file.readinto(data):
                    data = data[count:]
            yield shard

    def _seek(self, row: int, device: int, lane: int, column: int) -> None:
        line = (row * len(self._devices) + device) * self._lanes + lane
        self._file.seek((line * self.columns + column) * self._dtype.itemsize)

    def _put_on_devices(
        self, shards: Iterable[np.ndarray], shape: tuple[int, ...], sharding: jax.sharding.Sharding
    ) -> jax.Array:
        arrays = [*map(jax.device_put, shards, self._devices, strict=False)]
        return jax.make_array_from_single_device_arrays(shape, sharding, arrays)


@contextlib.contextmanager
def _explain_disk_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise NoRoom(
            f"a robust aggregator keeps the updates of all sites in a temporary file: {error.strerror}; "
            "set TMPDIR to a folder on a disk with free space, and run the same command again"
        ) from error
