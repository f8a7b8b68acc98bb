"""What is read from compiled programs is what stands in them: bytes, partners, loops, operations."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import runs
from jax import lax

import jaxdist as jd
from jaxdist.audit import flops, hlo, traffic
from jaxdist.cli import main


def mlp_loss(params, batch, key):
    for w in params:
        batch = jax.nn.relu(batch @ w)
    return jnp.mean(batch**2), {}


def lowered(algorithm, *, layers=4, width=32, workers=8):
    trainer = jd.execute(algorithm, mlp_loss, workers=workers)
    params = [jnp.zeros((width, width))] * layers
    return trainer.lower(params, np.zeros((workers, 16, width), np.float32))


def test_the_peak_includes_the_temporaries():
    x = jax.ShapeDtypeStruct((512, 2), jnp.float32)
    seen = jd.audit.inspect(jax.jit(lambda x: jnp.sort(x @ x.T) @ x).lower(x))
    assert seen.temporary_bytes >= 4 * 512**2
    assert seen.peak_bytes == seen.temporary_bytes + 2 * 4 * x.size


def test_a_step_lowered_from_shapes_is_the_step_that_runs():
    trainer = jd.execute(jd.gossip(optax.sgd(0.1), jd.topology.ring(8)), mlp_loss, workers=8)
    params, batch = [jnp.ones((4, 4))], np.ones((8, 2, 4), np.float32)
    shapes = jax.eval_shape(lambda: params)
    real = trainer.compiled.lower(trainer.init(params), trainer.put_batch(batch))
    assert trainer.lower(shapes, batch).as_text() == real.as_text()


@pytest.mark.parametrize("hops", [1, 3])
def test_gossip_permutes_send_the_parameters_along_the_topology(hops):
    W = np.eye(8) * 0.5 + np.roll(np.eye(8), hops, axis=0) * 0.5
    program = lowered(jd.gossip(optax.sgd(0.1), jd.topology.from_matrix(W)))
    inspection = jd.audit.inspect(program)
    sent = [transfer for transfer in inspection.transfers if transfer.kind == "collective_permute"]
    assert sum(transfer.bytes for transfer in sent) == 4 * 32 * 32 * 4
    for transfer in sent:
        assert sorted(transfer.partners) == [(i, (i + hops) % 8) for i in range(8)]
    assert (
        sum(transfer.bytes for transfer in inspection.transfers if transfer.kind == "all_reduce")
        == 4
    )  # the loss


def test_an_all_reduce_sends_the_parameters_and_the_loss():
    inspection = jd.audit.inspect(lowered(jd.all_reduce(optax.sgd(0.1))))
    assert {transfer.kind for transfer in inspection.transfers} == {"all_reduce"}
    assert sum(transfer.bytes for transfer in inspection.transfers) == 4 * 32 * 32 * 4 + 4
    assert all(transfer.partners == ((8, 1),) for transfer in inspection.transfers)
    assert inspection.sent() == pytest.approx(2 * 7 / 8 * (4 * 32 * 32 * 4 + 4), rel=0.01)


def test_periodic_collectives_are_inside_a_branch():
    inspection = jd.audit.inspect(lowered(jd.local_sgd(optax.sgd(0.1), period=3)))
    assert inspection.sent() < 10  # the loss
    branches = {transfer.branch for transfer in inspection.transfers if transfer.branch}
    assert len(branches) == 1
    assert inspection.sent(branches.pop()) > 2 * 7 / 8 * 4 * 32 * 32 * 4


@pytest.mark.medium
def test_fragments_that_travel_in_different_steps_are_not_added_up():
    algorithm = jd.streaming_diloco(optax.sgd(0.1), optax.sgd(0.7), period=8, fragments=4)
    inspection = jd.audit.inspect(lowered(algorithm))
    sent = {transfer.branch: transfer.bytes for transfer in inspection.transfers if transfer.branch}
    assert sent == {(f"case {p}",): 32 * 32 * 4 for p in range(1, 5)}


def test_declared_bytes_are_those_of_the_compiled_program():
    for algorithm in (
        jd.all_reduce(optax.sgd(0.1)),
        jd.gossip(optax.sgd(0.1), jd.topology.exponential(8)),
    ):
        inspection = jd.audit.inspect(lowered(algorithm))
        params = [jnp.zeros((32, 32))] * 4
        assert sum(
            transfer.bytes * transfer.times for transfer in inspection.transfers
        ) - 4 == algorithm.bytes_per_step(params, 0)


def test_operations_of_products_are_counted():
    a, b = jnp.ones((8, 16)), jnp.ones((16, 4))
    assert jd.audit.inspect(jax.jit(lambda a, b: a @ b).lower(a, b)).flops == 2 * 8 * 16 * 4
    images, kernel = jnp.ones((2, 8, 8, 3)), jnp.ones((3, 3, 3, 5))
    dims = lax.conv_dimension_numbers(images.shape, kernel.shape, ("NHWC", "HWIO", "NHWC"))
    program = jax.jit(
        lambda x, k: lax.conv_general_dilated(x, k, (1, 1), "SAME", dimension_numbers=dims)
    ).lower(images, kernel)
    # Of 8 outputs with 3 weights each, the two at the ends have one weight in the padding.
    assert jd.audit.inspect(program).flops == 2 * (2 * 5) * 3 * (8 * 3 - 2) ** 2


def test_a_batched_product_that_a_tpu_writes_as_a_convolution_counts_once():
    """Of XLA's program for a v5e: queries times keys, 8 sequences, 4 heads of 64, 128 positions."""
    text = """HloModule step

ENTRY %main (q: f32[8,128,4,64], k: f32[8,128,4,64]) -> f32[8,4,128,128] {
  %q = f32[8,128,4,64]{3,1,2,0} parameter(0)
  %k = f32[8,128,4,64]{3,1,2,0} parameter(1)
  ROOT %scores = f32[8,4,128,128]{2,3,1,0} convolution(%q, %k), WINDOW, dim_labels=0b1f_0o1i->01bf
}
""".replace("WINDOW", "window={size=8x4 stride=7x3 lhs_dilate=8x4}")
    assert flops.flops(hlo.parse(text)) == 2 * 8 * 4 * 128 * 128 * 64


def test_a_pallas_kernel_whose_attributes_have_several_lines_is_one_instruction():
    """Of XLA's program for a v5e, with a kernel that names its block size."""
    text = """HloModule step

ENTRY %main (x: f32[128,128]) -> f32[128,128] {
  %x = f32[128,128]{1,0:T(8,128)} parameter(0)
  %kernel = f32[128,128]{1,0:T(8,128)S(1)} custom-call(%x), custom_call_target="tpu_custom_call", frontend_attributes={kernel_metadata={
"blocks":"128"
}}, metadata={op_name="jit(f)/pallas_call"}, backend_config={"estimated_cycles":"99"}
  ROOT %y = f32[128,128]{1,0:T(8,128)} convolution(%kernel, %kernel), dim_labels=bf_io->bf
}
"""  # noqa: E501
    program = hlo.parse(text)
    assert [x.opcode for x in program.computations["main"]][1:] == ["custom-call", "convolution"]
    assert program.computations["main"][1].cycles == 99
    assert flops.flops(program) == 2 * 128**3


def test_a_loop_counts_as_often_as_it_runs():
    def layers(x, ws):
        return lax.scan(lambda x, w: (jnp.tanh(x @ w), None), x, ws)[0]

    program = jax.jit(layers).lower(jnp.ones((8, 16)), jnp.ones((7, 16, 16)))
    inspection = jd.audit.inspect(program)
    assert inspection.flops == 7 * 2 * 8 * 16 * 16
    once = program.compile().cost_analysis()["flops"]
    assert once < 2 * 2 * 8 * 16 * 16  # XLA's own figure has the body once


def test_an_unrolled_loop_runs_less_often():
    """As XLA writes a product with a sharded matrix for a TPU, where an iteration uses two shards."""
    text = """HloModule step

%condition (state: (u32[], f32[8,8])) -> pred[] {
  %state = (u32[], f32[8,8]) parameter(0)
  %counter = u32[] get-tuple-element(%state), index=0
  %end = u32[] constant(7)
  ROOT %less = pred[] compare(%counter, %end), direction=LT
}

%body (state: (u32[], f32[8,8])) -> (u32[], f32[8,8]) {
  %state = (u32[], f32[8,8]) parameter(0)
  %counter = u32[] get-tuple-element(%state), index=0
  %x = f32[8,8] get-tuple-element(%state), index=1
  %two = u32[] constant(2)
  %next = u32[] add(%counter, %two)
  %y = f32[8,8] dot(%x, %x), lhs_contracting_dims={1}, rhs_contracting_dims={0}
  ROOT %result = (u32[], f32[8,8]) tuple(%next, %y)
}

ENTRY %main (first: (u32[], f32[8,8])) -> (u32[], f32[8,8]) {
  %first = (u32[], f32[8,8]) parameter(0)
  ROOT %loop = (u32[], f32[8,8]) while(%first), condition=%condition, body=%body
}
"""
    assert flops.flops(hlo.parse(text)) == 4 * 2 * 8 * 8 * 8


def test_a_scan_of_steps_multiplies_its_messages():
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), mlp_loss, workers=8)
    state = trainer.init([jnp.zeros((8, 8))])

    def many(state, batches):
        return lax.scan(trainer.compiled, state, batches)

    program = jax.jit(many).lower(state, jnp.zeros((5, 8, 4, 8)))
    assert sum(
        transfer.bytes * transfer.times for transfer in jd.audit.inspect(program).transfers
    ) == 5 * (256 + 4)


@pytest.mark.medium
def test_donated_bytes_are_the_state():
    inspection = jd.audit.inspect(
        lowered(jd.gossip(optax.sgd(0.1, momentum=0.9), jd.topology.ring(8)))
    )
    assert inspection.alias_bytes == 2 * 4 * 32 * 32 * 4 + 4
    assert inspection.argument_bytes == inspection.alias_bytes + 16 * 32 * 4
    assert inspection.compile_seconds > 0


FORMS = """HloModule forms

%sum (a: f32[], b: f32[]) -> f32[] {
  %a = f32[] parameter(0)
  %b = f32[] parameter(1)
  ROOT %add = f32[] add(%a, %b)
}

%wrapped (p: bf16[8,4]) -> bf16[32,4] {
  %p = bf16[8,4]{1,0} parameter(0)
  ROOT %gather = bf16[32,4]{1,0} all-gather(%p), replica_groups=[2,4]<=[8], dimensions={0}
}

%body (s: (s32[], f32[16])) -> (s32[], f32[16]) {
  %s = (s32[], f32[16]{0}) parameter(0)
  %i = s32[] get-tuple-element(%s), index=0
  %x = f32[16]{0:T(128)} get-tuple-element(%s), index=1
  %r = f32[16]{0:T(128)} all-reduce(%x), replica_groups={{0,1},{2,3}}, to_apply=%sum
  ROOT %o = (s32[], f32[16]{0}) tuple(%i, %r)
}

%condition (s: (s32[], f32[16])) -> pred[] {
  %c = (s32[], f32[16]{0}) parameter(0)
  %j = s32[] get-tuple-element(%c), index=0
  %n = s32[] constant(6)
  ROOT %lt = pred[] compare(%j, %n), direction=LT
}

ENTRY %main (x: f32[16], y: bf16[8,4], t: (s32[], f32[16])) -> f32[16] {
  %x0 = f32[16]{0} parameter(0)
  %y0 = bf16[8,4]{1,0:T(8,128)(2,1)} parameter(1)
  %t0 = (s32[], /*index=1*/f32[16]{0}) parameter(2)
  %cp = (f32[16]{0}, f32[16]{0}) collective-permute-start(%x0), source_target_pairs={{0,1},{1,0}}
  %f = f32[16]{0} fusion(%x0), kind=kLoop, calls=%sum, backend_config={"estimated_cycles":"70"}
  %as = ((bf16[8,4]), bf16[32,4]) async-start(%y0), calls=%wrapped
  %g = f32[16]{0} fusion(%x0), kind=kLoop, calls=%sum, backend_config={"estimated_cycles":"30"}
  %ad = bf16[32,4]{1,0} async-done(%as)
  %done = f32[16]{0} collective-permute-done(%cp)
  %loop = (s32[], f32[16]{0}) while(%t0), condition=%condition, body=%body
  %m = f32[16]{0} all-reduce(%x0), replica_groups=mesh['a'=2,'b'=4] {'b'}, to_apply=%sum
  %send = (f32[16], token[]) send(%x0, %tok), frontend_attributes={_xla_megascale_transfer_type="ONE_TO_ONE"}
  ROOT %out = f32[16]{0} add(%f, %done)
}
"""


def test_every_form_that_xla_prints_is_read():
    transfers = traffic.transfers(hlo.parse(FORMS))
    permute, gather, looped, meshed, across = transfers
    assert (permute.kind, permute.bytes, permute.partners) == (
        "collective_permute", 64, ((0, 1), (1, 0)),
    )  # fmt: skip
    # Between start and done: two fusions, and nothing of what async-start wraps.
    assert (permute.asynchronous, permute.hidden_operations, permute.hidden_cycles) == (
        True,
        2,
        100,
    )
    assert (gather.kind, gather.dtype, gather.bytes) == ("all_gather", "bf16", 64)
    assert (gather.partners, gather.sent) == (((4, 2),), 3 * 64)
    assert (gather.asynchronous, gather.hidden_cycles) == (True, 30)
    assert (looped.kind, looped.times, looped.partners) == ("all_reduce", 6, ((2, 2),))
    assert not looped.asynchronous
    assert meshed.partners == ((4, 2),)
    assert (across.kind, across.bytes, across.across) == ("collective_permute", 64, True)
    assert not any(transfer.across for transfer in transfers[:-1])


def test_text_without_a_program_is_rejected():
    with pytest.raises(ValueError, match="no ENTRY"):
        hlo.parse("nothing")


@pytest.mark.medium
def test_the_shell_shows_and_writes_what_a_step_sends(tmp_path, capsys):
    config, file = runs.small(tmp_path), tmp_path / "found.json"
    assert main.main(["inspect", config, "--target", "cpu:4", "--json", str(file)]) == 0
    out = capsys.readouterr().out
    assert "4 workers on 4 x cpu" in out
    assert "collective_permute  f32   16     16    hop 1" in out
    written = json.loads(file.read_text())
    assert written["alias_bytes"] == 2 * 16 + 4
    assert main.main(["inspect", config, "--target", "v9:1"]) == 2
    assert "there is no target 'v9:1'" in capsys.readouterr().err


CHAIN = """HloModule m, is_scheduled=true

%first (p: f32[256]) -> f32[256] {
  %p = f32[256]{0} parameter(0)
  ROOT %r.1 = f32[256]{0} all-reduce(%p), replica_groups={{0,1}}, frontend_attributes={chain_id="0"}
}

%async_collective_fusion.1 (q: f32[256]) -> f32[256] {
  %q = f32[256]{0} parameter(0)
  ROOT %r.2 = f32[256]{0} all-reduce(%q), replica_groups={{0,1}}, frontend_attributes={chain_id="0"}
}

%last (s: f32[256]) -> f32[256] {
  %s = f32[256]{0} parameter(0)
  ROOT %r.3 = f32[256]{0} all-reduce(%s), replica_groups={{0,1}}, frontend_attributes={chain_id="0"}
}

ENTRY %main (x: f32[256]) -> f32[256] {
  %x = f32[256]{0} parameter(0)
  %async-collective-start = f32[256]{0} fusion(%x), kind=kCustom, calls=%first
  %fusion.1 = f32[256]{0} fusion(%async-collective-start), calls=%async_collective_fusion.1, \
backend_config={"estimated_cycles":"700"}
  ROOT %async-collective-done = f32[256]{0} fusion(%fusion.1), kind=kCustom, calls=%last
}
"""


def test_a_collective_that_a_tpu_spreads_over_fusions_is_one_and_hides_their_compute():
    (transfer,) = traffic.transfers(hlo.parse(CHAIN))
    assert (transfer.kind, transfer.bytes, transfer.asynchronous) == ("all_reduce", 1024, True)
    assert (transfer.hidden_operations, transfer.hidden_cycles) == (1, 700)
