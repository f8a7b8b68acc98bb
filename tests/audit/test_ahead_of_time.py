"""Steps compiled for TPUs and GPUs that are not here: what they send, and what hides it.

The extra `aot` brings the compilers: `pip install '.[test,aot]'`, then `python -m pytest -m tpu`.
"""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, Mesh
from support.compilers import require_devices

import jaxdist as jd
from benchmarks.accelerators.overlap import read_overlap
from jaxdist.audit import hlo
from jaxdist.execution import compiler_options, program

pytestmark = [pytest.mark.slow, pytest.mark.tpu]
TPUS = ["v4:2x2x1", "v5e:2x4", "v5p:2x2x2", "v6e:2x4", "tpu7x:2x2x1"]
WIDTH, LAYERS = 1024, 4
PARAMETERS = LAYERS * WIDTH * WIDTH * 4


def mesh_of(target, axes=("worker",), shape=None):
    devices = require_devices(target)
    shape = shape or (len(devices),)
    return Mesh(np.array(devices).reshape(shape), axes, axis_types=(AxisType.Auto,) * len(axes))


def loss(params, batch, key):
    for w in params:
        batch = jax.nn.relu(batch @ w)
    return jnp.mean(batch**2), {}


def lower(algorithm, mesh, **options):
    """One step, of shapes alone; `algorithm` takes the number of workers."""
    workers = mesh.shape["worker"]
    trainer = jd.execute(algorithm(workers), loss, workers=workers, mesh=mesh, **options)
    params = [jax.ShapeDtypeStruct((WIDTH, WIDTH), jnp.float32)] * LAYERS
    batch = jax.ShapeDtypeStruct((workers, 256, WIDTH), jnp.float32)
    return trainer.lower(params, batch)


def d_psgd(workers):
    return jd.gossip(optax.sgd(0.1), jd.topology.ring(workers), order="combine_while_adapt")


def permutes(inspection):
    """Those of the algorithm, not those XLA makes of a sharded matrix product."""
    return [
        transfer
        for transfer in inspection.transfers
        if transfer.kind == "collective_permute" and transfer.name.endswith("ppermute")
    ]


@pytest.mark.parametrize("target", [*TPUS, "h100:8"])
def test_gossip_overlaps_its_neighbor_exchange_with_compute(target):
    mesh = mesh_of(target)
    lowered = lower(d_psgd, mesh)
    inspection = jd.audit.inspect(lowered)
    sent, workers = permutes(inspection), mesh.size
    assert sum(transfer.bytes for transfer in sent) == 2 * PARAMETERS  # to both neighbors
    ring = {
        tuple(sorted((i, (i + hop) % workers) for i in range(workers))) for hop in (1, workers - 1)
    }
    assert {tuple(sorted(transfer.partners)) for transfer in sent} == ring
    assert all(transfer.asynchronous for transfer in sent)
    # The first to be started may be waited for at once; no more than one is.
    assert sum(transfer.hidden_operations > 0 for transfer in sent) >= len(sent) - 1
    assert inspection.alias_bytes >= PARAMETERS
    if target != "h100:8":
        # Matrix products of the backward pass run while the parameters travel.
        assert sum(transfer.hidden_cycles for transfer in sent) > 100_000
        options = {"xla_enable_async_collective_permute": False}
        bad = permutes(jd.audit.inspect(lowered.compile(compiler_options=options)))
        assert sum(transfer.bytes for transfer in bad) == 2 * PARAMETERS
        assert not any(transfer.asynchronous or transfer.hidden_cycles for transfer in bad)


@pytest.mark.parametrize("target", [*TPUS, "h100:8"])
def test_an_all_reduce_sends_the_parameters_and_the_loss(target):
    inspection = jd.audit.inspect(
        lower(lambda workers: jd.all_reduce(optax.sgd(0.1)), mesh_of(target))
    )
    assert {transfer.kind for transfer in inspection.transfers} == {"all_reduce"}
    assert sum(transfer.bytes for transfer in inspection.transfers) == PARAMETERS + 4
    # Four products forward, four for the weights, three for what goes further back.
    assert inspection.flops == 11 * 2 * 256 * WIDTH * WIDTH


def streaming(workers):
    return jd.streaming_diloco(
        optax.sgd(0.1), optax.sgd(0.7), period=8, fragments=4, delay=1, blend=0.5
    )


def diloco(workers):
    return jd.diloco(optax.sgd(0.1), optax.sgd(0.7), period=4)


def scanned_loss(params, batch, key):
    def layer(x, w):
        return jax.nn.relu(x @ w["up"]) @ w["down"], None

    return jnp.mean(jax.lax.scan(layer, batch, params)[0] ** 2), {}


def read_scanned_step(algorithm, *, tuned=True, **options):
    """What H100s overlap in a step of a scan over 16 layers, which reports what a run does."""
    options |= {"metrics": "workers", "finite": True, "gradient_norm": True}
    trainer = jd.execute(algorithm, scanned_loss, workers=8, mesh=mesh_of("h100:8"), **options)
    programs = program.build(trainer.spec, trainer.mesh, tuned=tuned)
    stack = jax.ShapeDtypeStruct((16, 2048, 2048), jnp.float32)
    batch = jax.ShapeDtypeStruct((8, 256, 2048), jnp.float32)
    lowered = dataclasses.replace(trainer, programs=programs).lower(
        {"up": stack, "down": stack}, batch
    )
    return read_overlap(lowered.compile())


def test_gpus_hide_the_all_reduce_of_all_layers_but_one_without_a_second_gradient():
    algorithm = jd.all_reduce(optax.sgd(0.1))
    untuned = read_scanned_step(algorithm, tuned=False)
    tuned = read_scanned_step(algorithm)
    assert untuned.exposed_share == 1
    assert tuned.sent_bytes == untuned.sent_bytes
    assert tuned.exposed_share <= 1 / 16
    assert tuned.peak_bytes <= 1.15 * untuned.peak_bytes


@pytest.mark.parametrize("compressor", [None, jd.compress.int4()], ids=["float32", "int4"])
def test_gpus_hide_a_delayed_exchange_behind_the_scans_without_a_second_state(
    compressor, standard_promotion
):
    algorithm = jd.streaming_diloco(
        optax.adamw(1e-3),
        optax.sgd(0.7, momentum=0.5),
        period=4,
        fragments=jd.layers("", 2),
        delay=2,
        merge="progress",
        compressor=compressor,
    )
    # A hidden exchange needs the whole outer state on each worker, which a plain step would shard.
    unsharded = algorithm._replace(features=algorithm.features._replace(shard_shared=None))
    plain = read_scanned_step(unsharded, tuned=False)
    overlapped = read_scanned_step(algorithm, overlap=True)
    assert plain.exposed_share == 1
    assert overlapped.sent_bytes == plain.sent_bytes
    assert overlapped.exposed_share <= 0.1
    assert overlapped.peak_bytes <= 1.15 * plain.peak_bytes


def test_the_compiler_for_gpus_knows_every_default():
    execution = jd.Execution(overlap=True)
    mesh = mesh_of("h100:8", ("worker", "fsdp"), (2, 4))
    options = compiler_options.choose_options(execution, mesh)
    assert len(options) == len(compiler_options.list_defaults(execution, mesh)) > 0


def test_a_gpu_copies_no_parameters_in_a_step_without_an_exchange():
    step = hlo.parse(lower(diloco, mesh_of("h100:8")).compile().as_text())
    copies = [x for x in hlo.walk(step) if x.instruction.opcode.startswith("copy")]
    assert not sum(shape.bytes for x in copies if not x.branch for shape in x.instruction.shapes)


SPREAD = {
    "gossip": (d_psgd, "collective_permute", {}, 2),
    "diloco": (diloco, "all_reduce", {}, 1),
    "streaming diloco": (streaming, "all_reduce", {"overlap": True}, 1),
}


@pytest.mark.parametrize("name", SPREAD)
def test_workers_spread_over_a_slice_talk_to_other_slices_by_their_shards(name):
    algorithm, kind, options, copies = SPREAD[name]
    mesh = mesh_of("v5p:2x2x1*4", ("worker", "fsdp"), (4, 4))
    inspection = jd.audit.inspect(lower(algorithm, mesh, **options))
    across = [
        transfer for transfer in inspection.transfers if transfer.across and transfer.bytes > 1000
    ]
    assert {transfer.kind for transfer in across} == {kind}
    assert sum(transfer.bytes for transfer in across) == copies * PARAMETERS // 4
    assert all(transfer.asynchronous for transfer in across)
    if name == "diloco":
        # Once in four steps, when the gradient is applied: nothing is left to be computed beside.
        assert all(transfer.branch and not transfer.hidden_operations for transfer in across)
    else:
        # Matrix products of the gradient run beside, and so do the gathers of their shards.
        assert all(transfer.hidden_cycles > 10_000 for transfer in across)


# A TPU waits for an all-reduce where it stands, unless it is told otherwise.
OVERLAP_ALL_REDUCE = {
    "xla_tpu_enable_async_collective_fusion": True,
    "xla_tpu_enable_async_collective_fusion_fuse_all_reduce": True,
    "xla_enable_async_all_reduce": True,
    "xla_jf_crs_combiner_threshold_in_bytes": 1,  # combined gradients are there only when all are
}


@pytest.mark.parametrize(
    ("target", "options"), [("v5p:2x2x2", OVERLAP_ALL_REDUCE), ("h100:8", None)]
)
def test_the_shards_of_a_layer_travel_while_the_next_gradient_is_computed(target, options):
    algorithm, mesh = jd.sharded_all_reduce(optax.sgd(0.1)), mesh_of(target)
    trainer = jd.execute(algorithm, scanned_loss, workers=8, mesh=mesh, metrics="workers")
    stack = jax.ShapeDtypeStruct((8, WIDTH, WIDTH), jnp.float32)
    batch = jax.ShapeDtypeStruct((8, 256, WIDTH), jnp.float32)
    lowered = trainer.lower({"up": stack, "down": stack}, batch)
    transfers = jd.audit.inspect(lowered.compile(compiler_options=options)).transfers
    sums = [x for x in transfers if x.kind in ("reduce_scatter", "all_reduce")]
    hidden = sum(x.bytes * x.times for x in sums if x.times > 1 and x.hidden_operations)
    assert hidden >= sum(x.bytes * x.times for x in sums) / 2 > 0


def overlap_sgp(topology, delay):
    return lambda workers: jd.push_sum(optax.sgd(0.1), topology(workers), delay=delay)


@pytest.mark.parametrize("target", ["v5e:2x4", "v5p:2x2x2"])
def test_overlap_sgp_hides_every_exchange_behind_the_gradient(target):
    mesh = mesh_of(target)

    def arrays(compiled):
        return [transfer for transfer in permutes(jd.audit.inspect(compiled)) if transfer.bytes > 4]

    late = lower(overlap_sgp(jd.topology.exponential, 1), mesh)
    hidden = arrays(late)
    assert sum(transfer.bytes for transfer in hidden) == 3 * PARAMETERS  # hops 1, 2 and 4
    assert all(transfer.asynchronous and transfer.hidden_operations > 1 for transfer in hidden)
    # At once, the first layer's exchange begins when the gradient is done: only the update is left.
    least = min(transfer.hidden_cycles for transfer in hidden)
    at_once = arrays(lower(overlap_sgp(jd.topology.exponential, 0), mesh))
    assert sum(transfer.bytes for transfer in at_once) == 3 * PARAMETERS
    assert least > 1.5 * min(transfer.hidden_cycles for transfer in at_once)
    bad = arrays(late.compile(compiler_options={"xla_enable_async_collective_permute": False}))
    assert sum(transfer.bytes for transfer in bad) == 3 * PARAMETERS
    assert not any(transfer.asynchronous or transfer.hidden_cycles for transfer in bad)


def varying_d_psgd(workers):
    topology = jd.topology.one_peer_exponential(workers)
    return jd.gossip(optax.sgd(0.1), topology, order="combine_while_adapt")


VARYING = {
    "overlap sgp": overlap_sgp(jd.topology.one_peer_exponential, 1),
    "d-psgd": varying_d_psgd,
}


@pytest.mark.parametrize("name", VARYING)
def test_rounds_that_vary_hide_behind_the_gradient_of_their_own_branch(name):
    mesh = mesh_of("v5e:2x4")
    cases = [("case 0",), ("case 1",), ("case 2",)]
    by_overlap = {
        overlap: [
            transfer
            for transfer in permutes(jd.audit.inspect(lower(VARYING[name], mesh, overlap=overlap)))
            if transfer.bytes > 4
        ]
        for overlap in (False, True)
    }
    for sent in by_overlap.values():
        for case in cases:
            assert sum(transfer.bytes for transfer in sent if transfer.branch == case) == PARAMETERS
        assert {transfer.branch for transfer in sent} == set(cases)
        assert all(transfer.asynchronous for transfer in sent)
    # Without it a branch holds the exchange alone: beside one array the others are weighted.
    assert max(transfer.hidden_operations for transfer in by_overlap[False]) < LAYERS
    for case in cases:
        hidden = [
            transfer.hidden_cycles for transfer in by_overlap[True] if transfer.branch == case
        ]
        assert sum(hidden) > 100_000


@pytest.mark.parametrize("target", ["v5e:2x4", "v5p:2x2x2"])
def test_an_all_reduce_is_hidden_only_where_the_compiler_is_told_to(target):
    lowered = lower(lambda workers: jd.all_reduce(optax.sgd(0.1)), mesh_of(target))
    waited = jd.audit.inspect(lowered)
    assert not any(transfer.asynchronous for transfer in waited.transfers)
    transfers = jd.audit.inspect(lowered.compile(compiler_options=OVERLAP_ALL_REDUCE)).transfers
    assert sum(transfer.bytes for transfer in transfers) == PARAMETERS + 4
    beside = [transfer for transfer in transfers if transfer.asynchronous]
    assert len(beside) >= LAYERS - 2
    assert all(transfer.hidden_operations and transfer.hidden_cycles > 5_000 for transfer in beside)


def fragments(compiled):
    """The messages of the fragments, not the loss that is reported."""
    return [transfer for transfer in jd.audit.inspect(compiled).transfers if transfer.bytes > 1000]


@pytest.mark.parametrize("target", ["v5e:2x4", "v5p:2x2x2"])
def test_streaming_diloco_hides_its_fragment_in_a_branch_with_the_gradient(target):
    mesh = mesh_of(target)
    hidden = fragments(
        lower(streaming, mesh, overlap=True).compile(compiler_options=OVERLAP_ALL_REDUCE)
    )
    # One fragment in each of four branches; in the fifth nothing is sent.
    assert [transfer.branch for transfer in hidden] == [(f"case {p}",) for p in range(1, 5)]
    assert sum(transfer.bytes for transfer in hidden) == PARAMETERS
    assert all(transfer.asynchronous and transfer.hidden_cycles > 10_000 for transfer in hidden)
    # Without the whole step in the branch, and without the options, it is waited for.
    bad = [
        lower(streaming, mesh).compile(compiler_options=OVERLAP_ALL_REDUCE),
        lower(streaming, mesh, overlap=True).compile(),
    ]
    for waited in map(fragments, bad):
        assert len({transfer.branch for transfer in waited}) == len(waited) == 4
        assert not any(transfer.asynchronous or transfer.hidden_operations for transfer in waited)


def test_streaming_diloco_hides_its_fragment_on_the_way_to_another_slice():
    mesh = mesh_of("v5p:2x2x1*2")
    for overlap in (True, False):
        sent = fragments(lower(streaming, mesh, overlap=overlap))
        across = [transfer for transfer in sent if transfer.across]
        assert len({transfer.branch for transfer in across}) == len(across) == 4
        assert all(transfer.asynchronous for transfer in across)
        if overlap:
            assert all(transfer.hidden_cycles > 50_000 for transfer in across)
        else:
            assert not any(transfer.hidden_operations for transfer in across)


def test_a_model_that_does_not_fit_reports_it_with_the_numbers():
    mesh = mesh_of("v5e:2x2")
    trainer = jd.execute(d_psgd(4), loss, workers=4, mesh=mesh)
    params = [jax.ShapeDtypeStruct((32768, 32768), jnp.float32)] * 6
    lowered = trainer.lower(params, jax.ShapeDtypeStruct((4, 8, 32768), jnp.float32))
    with pytest.raises(ValueError, match=r"does not fit .* \d+\.\d+G.* hbm|HBM"):
        jd.audit.inspect(lowered)


@pytest.mark.parametrize(
    ("target", "kind", "devices", "hosts"),
    [
        ("t4:2", "T4", 2, 1),
        ("a100:4", "A100-SXM4-80GB", 4, 1),
        ("a100-40gb:2*2", "A100-SXM4-40GB", 4, 2),
        ("l40s:4", "L40S", 4, 1),
        ("h200:16", "H200", 16, 2),
        ("b200:8", "B200", 8, 1),
        ("v5litepod-8", "TPU v5 lite", 8, 1),
    ],
)
def test_a_step_is_compiled_for_the_chips_and_hosts_of_a_name(target, kind, devices, hosts):
    mesh = mesh_of(target)
    assert kind in mesh.devices[0].device_kind
    assert (mesh.size, len({device.process_index for device in mesh.devices})) == (devices, hosts)
    assert permutes(jd.audit.inspect(lower(d_psgd, mesh)))
