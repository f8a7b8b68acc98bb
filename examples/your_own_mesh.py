"""An NNX transformer learns text on its own mesh, first with data parallelism and then with DiLoCo.

    python examples/your_own_mesh.py [--text FILE] [--steps 40]
    jaxdist launch --processes 2 --devices-per-process 4 -- python examples/your_own_mesh.py

The model, its mesh and its batches are those of a program for `jax.jit`, which runs first for comparison.
The default text is jaxdist's license. Without accelerators, it simulates eight devices.

It prints:

    plain jit: loss 5.88 -> 2.45
    data parallelism: loss 5.88 -> 2.45
    every step has the loss of plain jit: True
    DiLoCo between 2 workers: loss 5.88 -> 2.47
"""

import importlib.metadata
import os
from pathlib import Path

os.environ.setdefault("JAX_NUM_CPU_DEVICES", "8")

import jax
import jax.numpy as jnp
import numpy as np
import optax
import tyro
from flax import nnx
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P

import jaxdist as jd

WIDTH = 32
HEADS = 4
CONTEXT = 32
BATCH_SIZE = 32
ROWS = P(("data", "fsdp"))


def make_linear(inputs: int, outputs: int, layout: tuple[str, str], rngs: nnx.Rngs) -> nnx.Linear:
    """A layer whose kernel is split over two axes of the mesh."""
    metadata = {"out_sharding": layout}
    return nnx.Linear(inputs, outputs, use_bias=False, kernel_metadata=metadata, rngs=rngs)


class Block(nnx.Module):
    """Attention and an MLP, with FSDP along "fsdp" and tensor parallelism along "model"."""

    def __init__(self, rngs: nnx.Rngs) -> None:
        self.attention_norm = nnx.RMSNorm(WIDTH, rngs=rngs)
        self.qkv = make_linear(WIDTH, 3 * WIDTH, ("fsdp", "model"), rngs)
        self.attention_out = make_linear(WIDTH, WIDTH, ("model", "fsdp"), rngs)
        self.mlp_norm = nnx.RMSNorm(WIDTH, rngs=rngs)
        self.up = make_linear(WIDTH, 4 * WIDTH, ("fsdp", "model"), rngs)
        self.down = make_linear(4 * WIDTH, WIDTH, ("model", "fsdp"), rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Transforms activations `[rows, positions, width]`."""
        heads = self.qkv(self.attention_norm(x)).reshape(*x.shape[:2], HEADS, -1)
        query, key, value = jnp.split(heads, 3, axis=-1)
        attended = jax.nn.dot_product_attention(query, key, value, is_causal=True)
        x += self.attention_out(attended.reshape(x.shape))
        x += self.down(jax.nn.gelu(self.up(self.mlp_norm(x))))
        return jax.lax.with_sharding_constraint(x, ROWS)


class Transformer(nnx.Module):
    """Predicts the next byte."""

    def __init__(self, rngs: nnx.Rngs) -> None:
        self.tokens = nnx.Embed(256, WIDTH, rngs=rngs)
        self.positions = nnx.Embed(CONTEXT, WIDTH, rngs=rngs)
        self.blocks = nnx.Sequential(Block(rngs), Block(rngs))
        self.head = make_linear(WIDTH, 256, ("fsdp", "model"), rngs)

    def __call__(self, tokens: jax.Array) -> jax.Array:
        """The logits for tokens `[rows, positions]`."""
        x = self.tokens(tokens) + self.positions(jnp.arange(CONTEXT)[None])
        return self.head(self.blocks(jax.lax.with_sharding_constraint(x, ROWS)))


def loss_fn(model: Transformer, rows: jax.Array) -> jax.Array:
    """The cross entropy of a batch."""
    logits = model(rows[:, :-1])
    return optax.softmax_cross_entropy_with_integer_labels(logits, rows[:, 1:]).mean()


def make_mesh() -> jax.sharding.Mesh:
    """All devices. Eight of them get the size 2 along each axis."""
    count = jax.device_count()
    data = 2 if count % 2 == 0 else 1
    model = 2 if count % 4 == 0 else 1
    shape = data, count // (data * model), model
    return jax.make_mesh(shape, ("data", "fsdp", "model"), axis_types=(AxisType.Auto,) * 3)


def draw_batches(text: bytes, steps: int) -> np.ndarray:
    """Global batches `[steps, rows, positions]`, which are the same in every process."""
    tokens = np.frombuffer(text, np.uint8).astype(np.int32)
    starts = np.random.default_rng(0).integers(len(tokens) - CONTEXT, size=(steps, BATCH_SIZE, 1))
    return tokens[starts + np.arange(CONTEXT + 1)]


def train_with_jit(optimizer: optax.GradientTransformation, batches: np.ndarray) -> list[float]:
    """The program without jaxdist; returns the loss of each step."""

    @nnx.jit
    def step(model: Transformer, state: nnx.Optimizer, rows: jax.Array) -> jax.Array:
        loss, grads = nnx.value_and_grad(loss_fn)(model, rows)
        state.update(model, grads)
        return loss

    model = Transformer(nnx.Rngs(0))
    state = nnx.Optimizer(model, optimizer, wrt=nnx.Param)
    return [float(step(model, state, jax.device_put(rows, ROWS))) for rows in batches]


def train(trainer: jd.Trainer, batches: np.ndarray) -> list[float]:
    """The same with a trainer."""
    state = trainer.init(lambda: Transformer(nnx.Rngs(0)))
    losses = []
    for rows in batches:
        state, metrics = trainer.step(state, rows)
        losses.append(metrics["loss"])
    return [float(loss) for loss in losses]


def report(name: str, losses: list[float]) -> None:
    """Prints the first loss and the last."""
    jd.processes.print_once(f"{name}: loss {losses[0]:.2f} -> {losses[-1]:.2f}")


def main(*, text: Path | None = None, steps: int = 40) -> None:
    """Trains three times on the bytes of a text file."""
    license_text = importlib.metadata.distribution("jaxdist").read_text("licenses/LICENSE") or ""
    batches = draw_batches(text.read_bytes() if text else license_text.encode(), steps)
    optimizer = optax.adam(1e-2)

    with jax.set_mesh(make_mesh()):
        expected = train_with_jit(optimizer, batches)
        report("plain jit", expected)

        losses = train(jd.execute(jd.all_reduce(optimizer), loss_fn), batches)
        report("data parallelism", losses)
        is_equal = np.allclose(losses, expected, rtol=1e-4)
        jd.processes.print_once(f"every step has the loss of plain jit: {is_equal}")

        diloco = jd.diloco(optimizer, optax.sgd(0.7, momentum=0.5, nesterov=True), period=5)
        trainer = jd.execute(diloco, loss_fn, worker_axis="data")
        report(f"DiLoCo between {trainer.workers} workers", train(trainer, batches))


if __name__ == "__main__":
    jd.processes.initialize()  # connects the hosts of a TPU slice; does nothing on a laptop
    tyro.cli(main)
