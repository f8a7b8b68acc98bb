"""A mesh follows the hosts and slices of its devices."""

import dataclasses
import itertools

import jax
import pytest

import jaxdist as jd
from jaxdist.execution.sharding import device_order, state_sharding
from jaxdist.processes.supervise import gpus


@dataclasses.dataclass(frozen=True)
class Device:
    id: int
    process_index: int
    slice_index: int
    platform: str = "tpu"
    coords: tuple[int, ...] = ()


def chips(slices, hosts):
    """Four chips on each host, whose ids alternate between hosts as on a TPU slice."""
    places = itertools.product(range(slices), range(4), range(hosts))
    return [
        Device(i, of_slice * hosts + host, of_slice) for i, (of_slice, _, host) in enumerate(places)
    ]


@pytest.fixture(autouse=True)
def grids(monkeypatch):
    """A `Mesh` takes only real devices."""
    monkeypatch.setattr(device_order, "Mesh", lambda grid, *names, **types: grid)


def hosts_of(shape, devices):
    grid = jd.make_mesh(shape, ("worker", "fsdp"), devices=devices)
    assert len({*grid.flat}) == grid.size
    return [[x.process_index for x in row] for row in grid]


def test_a_worker_stays_within_a_host_or_else_within_a_slice():
    assert hosts_of((4, 4), chips(2, 2)) == [[host] * 4 for host in range(4)]
    assert hosts_of((2, 8), chips(2, 2)) == [[0] * 4 + [1] * 4, [2] * 4 + [3] * 4]


def test_a_worker_stays_within_a_slice_whose_processes_are_not_numbered_in_a_row():
    devices = [Device(i, process_index=i // 4, slice_index=i // 4 % 2) for i in range(16)]
    assert hosts_of((2, 8), devices) == [[0] * 4 + [2] * 4, [1] * 4 + [3] * 4]


def test_every_host_gives_its_share_of_fewer_devices():
    assert hosts_of((4, 1), chips(1, 2)) == [[0], [0], [1], [1]]
    assert hosts_of((3, 2), chips(1, 3)) == [[0, 0], [1, 1], [2, 2]]


def test_a_worker_in_two_slices_gets_a_warning():
    with pytest.warns(UserWarning, match="several slices.* divides 8"):
        hosts_of((1, 16), chips(2, 2))


@pytest.mark.parametrize("shape", [(2, 12), (4, 6), (2, 8), (3, 8)])
def test_with_idle_chips_a_worker_stays_in_its_slice_and_every_host_takes_part(shape):
    rows = hosts_of(shape, chips(2, 4))
    assert all(len({host // 4 for host in row}) == 1 for row in rows)
    assert {host for row in rows for host in row} == {*range(8)}


def test_a_worker_on_two_hosts_gets_a_warning_if_it_would_fit_on_one():
    with pytest.warns(UserWarning, match="several hosts.* divides 4"):
        hosts_of((5, 3), chips(1, 4))


def test_a_mesh_that_leaves_out_a_process_is_named_if_more_workers_would_not_help(monkeypatch):
    mesh = jax.sharding.Mesh([jax.devices()[:4]], ("worker", "fsdp"))
    monkeypatch.setattr(jax, "process_count", lambda: 2)
    with pytest.raises(jd.Refused, match="has no device of process 1 of 2; write a mesh whose"):
        state_sharding.check_mesh(mesh, 4)


def tpu(shape, *, slices=1, cores=1):
    """Hosts of 2x2x1 chips, whose numbers have nothing to do with their places."""
    points = [*itertools.product(range(slices), *map(range, shape), range(cores))]
    hosts = sorted(
        {(s, x // 2, y // 2, z) for s, x, y, z, _ in points}, key=lambda x: (x[0], hash(x))
    )
    return [
        Device(i, hosts.index((s, x // 2, y // 2, z)), s, coords=(x, y, z))
        for i, (s, x, y, z, _) in enumerate(points)
    ]


def hops(a, b):
    return sum(abs(x - y) for x, y in zip(a.coords, b.coords, strict=True))


@pytest.mark.parametrize("cores", [1, 2])
@pytest.mark.parametrize(
    "shape", [(2, 2, 1), (2, 4, 1), (4, 4, 1), (8, 16, 1), (2, 2, 2), (4, 4, 8)]
)
def test_neighbors_on_a_ring_share_a_link(shape, cores):
    devices = tpu(shape, cores=cores)
    ring = [*jd.make_mesh((len(devices),), ("worker",), devices=devices)]
    assert {*ring} == {*devices}
    assert max(map(hops, ring, ring[1:] + ring[:1], strict=True)) == 1


@pytest.mark.parametrize("fsdp", [2, 4, 8])
def test_workers_of_several_chips_touch_their_neighbors_in_each_slice(fsdp):
    grid = jd.make_mesh((128 // fsdp, fsdp), ("worker", "fsdp"), devices=tpu((8, 8, 1), slices=2))
    for row in grid:
        assert len({x.process_index for x in row}) == max(1, fsdp // 4)
        assert max(hops(a, b) for a in row for b in row) <= fsdp // 2
    for number, rows in enumerate(grid.reshape(2, -1, fsdp)):
        assert {x.slice_index for x in rows.flat} == {number}
        for row, following in zip(rows, [*rows[1:], rows[0]], strict=True):
            assert min(hops(a, b) for a in row for b in following) == 1


def test_workers_with_the_data_of_their_process_keep_its_order():
    grid = device_order.ordered_mesh((16,), ("worker",), tpu((4, 4, 1)), by_process=True)
    assert [x.process_index for x in grid] == sorted([0, 1, 2, 3] * 4)


def test_too_few_devices_are_rejected():
    with pytest.raises(jd.Refused, match="needs 6 devices, and there are 4"):
        hosts_of((3, 2), chips(1, 1))


def test_the_processes_of_a_launcher_divide_its_gpus():
    four = {"JAX_PLATFORMS": "", "CUDA_VISIBLE_DEVICES": "0,1,2,3"}
    assert [gpus.assign_gpus(i, 4, four)[gpus.LOCAL_DEVICES] for i in range(4)] == [*"0123"]
    assert (
        gpus.assign_gpus(0, 4, {**four, "JAX_PLATFORMS": "cpu"})
        == gpus.assign_gpus(0, 1, four)
        == {}
    )
    with pytest.raises(jd.Refused, match="cannot share the 4 GPUs"):
        gpus.assign_gpus(0, 3, four)
