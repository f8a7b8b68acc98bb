"""The predicted time of a gradient beside what XLA estimates for the step that it compiles for a TPU."""

import jax
import jax.numpy as jnp
import optax
import pytest
from jax.sharding import AxisType, Mesh
from support.compilers import require_devices

import jaxdist as jd
from jaxdist.audit import hlo
from jaxdist.models.attention import attend
from jaxdist.plan import predict, roofline
from jaxdist.plan.chips import CHIPS

pytestmark = pytest.mark.usefixtures("standard_promotion")
# FLOPs of a chip in a cycle: its matrix units have 128x128 multipliers each, v5e four of them and v5p eight.
FLOPS_PER_CYCLE = {"v5e": 4 * 2 * 128**2, "v5p": 8 * 2 * 128**2}
TARGETS = {"v5e": "v5e:2x2", "v5p": "v5p:2x2x1"}
# XLA's seconds for a step of GPT-2 with 8 sequences of 1024 tokens a chip, by chip, attention and remat.
# Kernels are left out: XLA does not estimate them. JAX 0.10.2, libtpu 0.0.42; the slow test repeats it.
XLA = {
    ("v5e", "kernel", True): 0.0926,
    ("v5e", "kernel", False): 0.1106,
    ("v5e", "xla", True): 0.1508,
    ("v5p", "kernel", True): 0.0437,
}


def gpt(attention, remat):
    """The loss of GPT-2 in bfloat16, and the shapes of its parameters and of a batch."""
    attention = None if attention == "kernel" else attention
    model = jd.models.GPT(vocabulary=50304, dtype=jnp.bfloat16, attention=attention, remat=remat)
    tokens = jax.ShapeDtypeStruct((8, 1025), jnp.int32)
    params = jax.eval_shape(model.init, jax.random.key(0), jnp.zeros((1, 8), int))["params"]

    def loss(params, tokens, key):
        logits = model.apply({"params": params}, tokens[:, :-1])
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:])
        return losses.mean(), {}

    return loss, params, tokens


@pytest.mark.medium
@pytest.mark.parametrize(("chip", "attention", "remat"), XLA)
def test_a_gradient_takes_within_a_quarter_what_xla_estimates(chip, attention, remat):
    loss, params, tokens = gpt(attention, remat)
    gradient = jax.value_and_grad(loss, has_aux=True)
    operations = roofline.operations_of(gradient, params, tokens, jax.random.key(0))
    seconds = roofline.seconds(operations, CHIPS[chip], utilisation=predict.UTILISATION)
    assert seconds == pytest.approx(XLA[chip, attention, remat], rel=0.25)


def test_an_operation_counts_as_often_as_it_is_computed():
    def loss(layers, x):
        step = jax.checkpoint(lambda x, w: (jnp.tanh(x @ w), None))
        return jnp.sum(jax.lax.scan(step, x, layers)[0])

    layers, x = jnp.ones((3, 64, 64)), jnp.ones((32, 64))
    operations = roofline.operations_of(jax.grad(loss), layers, x)
    # Forward, the same again, and two for the gradients.
    assert sum(flops for flops, _ in operations) == 3 * 4 * 2 * 32 * 64 * 64
    products = [size for flops, size in operations if flops]
    assert products == [3 * 4 * (2 * 32 * 64 + 64 * 64)] * 4


@pytest.mark.medium
def test_attention_moves_no_scores_where_the_chip_has_a_kernel():
    def cost(**options):
        def loss(x, _, key):
            return jnp.sum(attend(x, x, x, causal=True, **options)), {}

        return predict.gradient_cost(loss, jnp.ones((1, 1024, 2, 64)), ())

    kernel, plain = cost(), cost(implementation="xla")
    moved = [sum(size for _, size in gradient.operations) for gradient in (kernel, plain)]
    assert 4 * moved[0] < moved[1]
    for gradient in (kernel, plain):
        assert sum(flops for flops, _ in gradient.operations) == gradient.flops == plain.flops


@pytest.mark.slow
@pytest.mark.tpu
@pytest.mark.parametrize(("chip", "attention", "remat"), XLA)
def test_xla_estimates_what_is_recorded(chip, attention, remat):
    devices = require_devices(TARGETS[chip])
    loss, params, tokens = gpt(attention, remat)
    mesh = Mesh(devices, ("worker",), axis_types=(AxisType.Auto,))
    trainer = jd.execute(jd.all_reduce(optax.adamw(1e-3)), loss, workers=len(devices), mesh=mesh)
    batch = jax.ShapeDtypeStruct((len(devices), *tokens.shape), tokens.dtype)
    program = hlo.parse(trainer.lower(params, batch).compile().as_text())
    cycles = sum(x.instruction.cycles * x.times for x in hlo.walk(program))
    seconds = cycles * FLOPS_PER_CYCLE[chip] / CHIPS[chip].peak
    assert seconds == pytest.approx(XLA[chip, attention, remat], rel=0.02)
