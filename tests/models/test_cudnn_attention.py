"""What cuDNN is given computes the attention of XLA, wherever the engine puts the kernel."""

import re
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import one_in
from jax.sharding import AbstractMesh, Mesh
from stand_ins import emulated_cudnn

import jaxdist as jd
from jaxdist.execution.worker_map import over_workers
from jaxdist.jaxprs.attention_kernels import kernels
from jaxdist.models import cudnn_attention
from jaxdist.models.attention import attend
from jaxdist.worker import memory

pytestmark = pytest.mark.usefixtures("standard_promotion")

WORKERS, ROWS, LENGTH, HEADS, SIZE = 4, 2, 20, 4, 8
LAYOUTS = {
    "one device": {"worker": 1},
    "a device each": {"worker": 4},
    "spread": {"worker": 2, "fsdp": 2, "model": 2},
}


def drawn(*shape, seed=0):
    return np.random.default_rng(seed).normal(size=(WORKERS, *shape)).astype(jnp.bfloat16)


ARRAYS = [drawn(ROWS, LENGTH, heads, SIZE, seed=i) for i, heads in enumerate((HEADS, 2, 2))]
COTANGENT = drawn(ROWS, LENGTH, HEADS, SIZE, seed=3)
DOCUMENTS = np.cumsum(drawn(ROWS, LENGTH) > 0.7, axis=-1, dtype=np.int32)
DOCUMENTS[0, 0] = 5
DOCUMENTS[1, 1] = np.minimum(np.arange(LENGTH), cudnn_attention.FEW_SLOTS - 1)
DOCUMENTS[2, 0] = np.arange(LENGTH) < LENGTH - 1  # the padding has the number 0


def with_gradients(attention, arrays, cotangent, *others):
    result, pullback = jax.vjp(lambda *arrays: attention(*arrays, *others), *arrays)
    return result, *pullback(cotangent.astype(result.dtype))


def in_workers(attention, axes):
    devices = np.array(jax.devices()[: np.prod([*axes.values()])]).reshape([*axes.values()])
    mesh, of_worker = Mesh(devices, (*axes,)), partial(with_gradients, attention)
    return jax.jit(over_workers(of_worker, (0, 0, 0), 0, workers=WORKERS, mesh=mesh))


def assert_like_float32(reached, attention, arrays, other):
    wide = [np.float32(x) for x in arrays]
    expected = jax.jit(jax.vmap(partial(with_gradients, attention)))(wide, COTANGENT, other)
    for x, y in zip(reached, expected, strict=True):
        np.testing.assert_allclose(np.float32(x), y, atol=2**-7 * np.abs(y).max())


def by_jaxdist(query, key, value, segments, causal=True, **options):
    return attend(query, key, value, segments=segments, causal=causal, **options)


def by_xla(query, key, value, segments, causal=True):
    mask = None if segments is None else segments[:, None, :, None] == segments[:, None, None]
    return jax.nn.dot_product_attention(query, key, value, mask=mask, is_causal=causal)


def calls_for_gpus(program, *args):
    """The name of each call of cuDNN, and the shape of its queries."""
    text = program.trace(*args).lower(lowering_platforms=("cuda",)).as_text()
    assert "CustomSPMDPartitioning" not in text  # XLA fails on it inside of a shard_map
    return re.findall(r"cudnn\$fmha(\w+).*? : \(tensor<(\w+)xbf16>", text)


@pytest.mark.medium
@pytest.mark.parametrize("layout", one_in(3, LAYOUTS))
@pytest.mark.parametrize("causal", [True, False])
def test_the_packed_layout_has_the_values_and_gradients_of_xla(layout, causal):
    program = in_workers(partial(by_jaxdist, causal=causal), LAYOUTS[layout])
    with emulated_cudnn.running() as patch:
        patch.setattr(cudnn_attention, "_masked", lambda query, *_, causal: query * jnp.nan)
        assert calls_for_gpus(program, ARRAYS, COTANGENT, DOCUMENTS)
        reached = program(ARRAYS, COTANGENT, DOCUMENTS)
    assert_like_float32(reached, partial(by_xla, causal=causal), ARRAYS, DOCUMENTS)


@pytest.mark.medium
def test_a_call_takes_the_fewest_slots_that_hold_its_documents_and_else_a_mask():
    def name_layout(query, *_, causal, slots=0):
        return jnp.full_like(query, slots)

    length = 2048
    arrays = [jnp.zeros((2, length, 1, 8), jnp.bfloat16)] * 3
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cudnn_attention, "_packed", name_layout)
        patch.setattr(cudnn_attention, "_masked", name_layout)
        kernel = jax.jit(cudnn_attention.kernel(causal=True, packed=True))

        def choose(row):
            return int(kernel(*arrays, np.int32([np.zeros(length), row])).max())

        counts = 1, 16, 17, 64, 65, 128, 129
        chosen = [choose(np.arange(length) * count // length) for count in counts]
        assert chosen == [16, 16, 64, 64, 128, 128, 0]
        assert choose(np.arange(length) // 700 % 2) == 0, "a segment in two pieces needs the mask"


@pytest.mark.parametrize(("gibibytes", "slots"), [(4, [8]), (64, [16]), (128, [16, 32])])
def test_the_slots_of_a_long_row_follow_the_memory(gibibytes, slots):
    query = jax.ShapeDtypeStruct((1, 8192, 32, 128), jnp.bfloat16)
    with memory.use_bytes(gibibytes << 30):
        workspace_bytes = cudnn_attention._choose_workspace_bytes()
    assert cudnn_attention.list_slot_counts(query, workspace_bytes) == slots


@pytest.mark.slow
@pytest.mark.essential
def test_each_layout_has_the_values_of_xla_in_groups_of_rows_that_fit_the_workspace():
    more, too_many, in_pieces = (DOCUMENTS.copy() for _ in range(3))
    more[0, 1] = np.minimum(np.arange(LENGTH), 17)
    too_many[0, 1] = np.arange(LENGTH)
    in_pieces[3, 0] = np.arange(LENGTH) // 7 % 2
    program = in_workers(by_jaxdist, LAYOUTS["one device"])
    with emulated_cudnn.running() as patch:
        patch.setattr(cudnn_attention, "list_slot_counts", lambda *_: [16, 18])
        workspace_bytes = 3 * 18 * LENGTH * HEADS * SIZE * 4
        patch.setattr(cudnn_attention, "_choose_workspace_bytes", lambda: workspace_bytes)
        calls = calls_for_gpus(program, ARRAYS, COTANGENT, DOCUMENTS)
        for segments in (DOCUMENTS, more, too_many, in_pieces):
            assert_like_float32(program(ARRAYS, COTANGENT, segments), by_xla, ARRAYS, segments)
    packed = {shape for name, shape in calls if "Bias" not in name}
    assert packed == {"2x20x4x8"}  # three rows fit, but do not divide eight


@pytest.mark.medium
@pytest.mark.parametrize("layout", one_in(3, LAYOUTS))
@pytest.mark.parametrize("segments", [DOCUMENTS, None], ids=["documents", "whole rows"])
@pytest.mark.parametrize("implementation", [None, "cudnn"])
def test_an_a100_has_the_values_of_xla_in_one_forward_and_one_backward_pass(
    layout, segments, implementation
):
    program = in_workers(partial(by_jaxdist, implementation=implementation), LAYOUTS[layout])
    with emulated_cudnn.running(8.0):
        calls = calls_for_gpus(program, ARRAYS, COTANGENT, segments)
        reached = program(ARRAYS, COTANGENT, segments)
    name = "Softmax" if segments is None else "ScaleBiasSoftmax"
    shard = {"one device": "8x20x4x8", "a device each": "2x20x4x8", "spread": "2x20x2x8"}[layout]
    assert sorted(calls) == [(name, shard), (f"{name}Backward", shard)]
    assert_like_float32(reached, by_xla, ARRAYS, segments)


@pytest.mark.medium
@pytest.mark.parametrize("causal", [True, False])
def test_a_masked_row_that_ends_in_the_middle_of_a_tile_is_padded(causal):
    *arrays, cotangent = (drawn(64, heads, SIZE, seed=i) for i, heads in enumerate((4, 2, 2, 4)))
    segments = np.int32(np.arange(64) // np.array([[5], [9], [20], [64]]) % 3 - 1)
    with emulated_cudnn.installed(8.0):
        kernel = cudnn_attention.kernel(causal=causal, packed=False)
        program = jax.jit(partial(with_gradients, kernel))
        assert {x for _, x in calls_for_gpus(program, arrays, cotangent, segments)} == {"4x128x4x8"}
        reached = program(arrays, cotangent, segments)
    wide = [np.float32(x) for x in arrays]
    expected = with_gradients(partial(by_xla, causal=causal), wide, cotangent, segments)
    for x, y in zip(reached, expected, strict=True):
        np.testing.assert_allclose(np.float32(x), y, atol=2**-7 * np.abs(y).max())


@pytest.mark.slow
@pytest.mark.parametrize("capability", [8.0, 9.0])
def test_the_kernel_runs_in_a_further_vmap_that_maps_only_some_arguments(capability):
    def by_row(attention, query, key, value, segments):
        of_row = jax.checkpoint(lambda row: attention(row, key[:1], value[:1], segments[1:]))
        return jax.vmap(of_row, 1, 1)(query[None])[0]

    program = in_workers(partial(by_row, by_jaxdist), LAYOUTS["one device"])
    with emulated_cudnn.running(capability):
        reached = program(ARRAYS, COTANGENT, DOCUMENTS)
    assert_like_float32(reached, partial(by_row, by_xla), ARRAYS, DOCUMENTS)


@pytest.mark.parametrize(("packed", "more"), [(True, 0), (False, 2 * SIZE + 4)])
def test_the_gradient_keeps_no_mask_and_no_argument_twice(packed, more):
    given = [x[0] for x in (*ARRAYS, DOCUMENTS)]
    with emulated_cudnn.installed():
        kernel = cudnn_attention.kernel(causal=True, packed=packed)
        kept = jax.eval_shape(lambda *x: jax.tree.leaves(jax.vjp(kernel, *x)[1]), *given)
    expected = sum(x.nbytes for x in given) + ROWS * LENGTH * HEADS * more
    assert sum(x.size * x.dtype.itemsize for x in kept) == expected


@pytest.mark.medium
@pytest.mark.parametrize(
    ("axes", "bias", "shard"),
    [
        ({"worker": 4, "fsdp": 2}, (1, HEADS), "1x20x4x8"),
        ({"worker": 4, "model": 2}, (ROWS, 1), "2x20x2x8"),
        ({"worker": 4, "of_the_user": 2}, (1, 1), "2x20x2x8"),
        (LAYOUTS["spread"], (ROWS, HEADS), "2x20x2x8"),
    ],
)
def test_a_users_call_of_cudnn_runs_on_the_shards_of_a_worker(axes, bias, shard):
    def attention(query, key, value, bias, lengths, implementation="cudnn"):
        options = {"query_seq_lengths": lengths, "key_value_seq_lengths": lengths}
        return jax.nn.dot_product_attention(
            query, key, value, bias, implementation=implementation, **options
        )

    arrays = [*ARRAYS, drawn(*bias, LENGTH, LENGTH)]
    lengths = np.full((WORKERS, ROWS), LENGTH, np.int32)
    program = in_workers(attention, axes)
    with emulated_cudnn.installed():
        assert [x for _, x in calls_for_gpus(program, arrays, COTANGENT, lengths)] == [shard] * 2
        reached = program(arrays, COTANGENT, lengths)
    assert_like_float32(reached, partial(attention, implementation="xla"), arrays, lengths)


def described(platform, length=16, size=8, dtype=jnp.bfloat16, axes=("fsdp",), **options):
    x = jax.ShapeDtypeStruct((2, length, 2, size), dtype)
    options = {"segments": np.ones((2, length), np.int32), **options}
    automatic = (jax.sharding.AxisType.Auto,) * len(axes)
    with jax.sharding.use_abstract_mesh(AbstractMesh((2,) * len(axes), axes, automatic)):
        return kernels(jax.make_jaxpr(jax.jit(partial(by_jaxdist, **options)))(x, x, x), platform)


@pytest.mark.parametrize(
    ("platform", "capability", "options", "expected"),
    [
        ("gpu", 9, {}, "^cuDNN's kernel, with the packed layout"),
        ("gpu", 8, {}, "^cuDNN's kernel, with a mask"),
        ("gpu", 9, {"segments": None}, "^cuDNN's kernel$"),
        ("gpu", 9, {"dtype": jnp.float32}, "^no fused kernel.*compute in bfloat16"),
        ("gpu", 9, {"length": 15}, "^no fused kernel.*even length"),
        ("gpu", 8, {"size": 256}, "^no fused kernel.*at most 128"),
        ("gpu", 9, {"implementation": "xla"}, '^no fused kernel.*attention="xla"'),
        ("tpu", 8, {"length": 512}, "^the Splash kernel$"),
        ("tpu", 8, {"length": 511}, "^no fused kernel.*fewer than 512"),
        ("tpu", 8, {"length": 512, "dtype": jnp.float16}, "^no fused kernel.*bfloat16 or float32"),
        ("tpu", 8, {"axes": ("of_the_user",)}, "^no fused kernel.*others than"),
        ("tpu", 8, {"axes": ()}, "^no fused kernel.*without a mesh"),
        ("cpu", 8, {}, "^no fused kernel.*only NVIDIA GPUs and TPUs"),
    ],
)
def test_a_trace_tells_its_kernel_or_why_it_has_none(platform, capability, options, expected):
    with emulated_cudnn.installed(capability):
        assert re.search(expected, described(platform, **options))


def test_a_cuda_plugin_without_cudnn_is_no_error(monkeypatch):
    def fail():
        raise SystemError("exception could not be translated!")

    monkeypatch.setattr(emulated_cudnn.cudnn, "check_cudnn_version", fail)
    assert described("gpu") == "no fused kernel, because JAX finds no cuDNN"


def test_a_trace_tells_that_cudnn_is_missing_or_that_the_gpu_is_not_one_for_it(monkeypatch):
    assert described("gpu") == "no fused kernel, because JAX finds no cuDNN"
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    assert "compute capability 8.0" in described("gpu")


@pytest.mark.medium
def test_a_run_says_why_it_has_no_kernel(tmp_path):
    task = jd.tasks.Task(
        init=lambda key: jnp.ones(()),
        loss_fn=lambda scale, x, key: (scale * attend(x, x, x, causal=True).sum(), {}),
        stream=jd.data.Stream(
            np.ones((2, 2, 1, 2), np.float32), [np.arange(2)], batch_size=2, seed=0
        ),
    )
    run = jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(0.1)), task=task, steps=1, workers=1, writers=()
    )
    lines = []
    jd.train(run, tmp_path / "run", log=lines.append)
    assert f"attention: {described('cpu')}" in lines


@pytest.mark.slow
@pytest.mark.parametrize("capability", [8.0, 9.0])
def test_examples_that_are_mapped_one_by_one_are_shared_by_the_devices(capability):
    def attend_rows(query, key, value, segments):
        return attend(query, key, value, causal=True, segments=segments)

    def attend_each(*arrays):
        return jax.vmap(attend_rows)(*(x[:, None] for x in arrays))[:, 0]

    arguments = ARRAYS, COTANGENT, DOCUMENTS
    with emulated_cudnn.running(capability):
        whole = in_workers(attend_each, {"worker": 4}).lower(*arguments)
        shared = in_workers(attend_each, {"worker": 4, "fsdp": 2}).lower(*arguments).compile()
    assert_like_float32(shared(*arguments), attend_rows, ARRAYS, DOCUMENTS)
    assert jd.audit.inspect(shared).flops < 0.8 * jd.audit.inspect(whole).flops
