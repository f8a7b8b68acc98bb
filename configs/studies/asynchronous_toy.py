"""Repeats a toy run of Liu et al., Asynchronous Local-SGD Training for Language Modeling (arXiv:2401.09135).

    python configs/studies/asynchronous_toy.py

Four workers with 0.58, 0.75, 1.51 and 3.33 s a step classify a mixture of 32 Gaussians in 512 dimensions, by
an MLP of 34 million parameters. Each takes 20 steps of a fresh AdamW, and the server a step with momentum for
each update. Each result is printed with what the authors' notebook printed, whose data and first parameters
are other draws. Updates within its grace of 0.5 s are one outer step here, and one each there. A thousand
updates take about 15 minutes and 8 GB on two CPU cores.

The notebook names its outer optimizer "nesterov", but in this run it does not turn on Nesterov momentum, and
neither do we. We apply the cosine schedule to the workers' updates instead of their learning rate.
"""

import os

os.environ.setdefault(
    "JAX_NUM_CPU_DEVICES", "4"
)  # an idle worker with its own device computes nothing

import jax
import jax.numpy as jnp
import numpy as np
import optax
import tyro

import jaxdist as jd

SECONDS, LOCAL_STEPS, BATCH = (0.58, 0.75, 1.51, 3.33), 20, 32
DIMENSION, CLUSTERS, CLASSES, EXAMPLES = 512, 32, 4, 128_000
# By the number of local updates of all workers: seconds and loss.
PRINTED = {
    0: (0.0, 1.392), 800: (209.0, 1.305), 1600: (406.4, 1.266), 2400: (603.8, 1.231), 4000: (999.0, 1.215),
    8000: (1998.6, 1.125),
}  # fmt: skip


def mixture(seed: int) -> dict[str, np.ndarray]:
    """Points around centers on the unit sphere, eight centers for each class."""
    draw = np.random.default_rng(seed)
    centers = draw.standard_normal((CLUSTERS, DIMENSION), np.float32)
    centers /= np.linalg.norm(centers, axis=1, keepdims=True)
    cluster = draw.integers(CLUSTERS, size=EXAMPLES, dtype=np.int32)
    noise = 0.5 * draw.standard_normal((EXAMPLES, DIMENSION), np.float32)
    return {"x": centers[cluster] + noise, "label": cluster % CLASSES}


def layer(key: jax.Array, inputs: int, outputs: int) -> dict[str, jax.Array]:
    """A dense layer, drawn as PyTorch does."""
    numbers = jax.random.uniform(key, (inputs + 1, outputs), minval=-1) / inputs**0.5
    return {"kernel": numbers[1:], "bias": numbers[0]}


def loss_fn(params: list[dict[str, jax.Array]], batch: dict, key: jax.Array | None) -> tuple:
    """The cross-entropy of the MLP."""
    first, last = params
    hidden = jax.nn.relu(batch["x"] @ first["kernel"] + first["bias"])
    logits = hidden @ last["kernel"] + last["bias"]
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch["label"]).mean(), {}


def fresh_each_round(rule: optax.GradientTransformation) -> optax.GradientTransformation:
    """The rule, whose state begins anew after every `LOCAL_STEPS` steps."""

    def update(grads, state, params):
        count, inside = state
        inside = optax.tree.where(count % LOCAL_STEPS == 0, rule.init(params), inside)
        updates, inside = rule.update(grads, inside, params)
        return updates, (count + 1, inside)

    return optax.GradientTransformation(lambda params: (jnp.int32(0), rule.init(params)), update)


def study(*, updates: int = 800, hidden: int = 65_000, seed: int = 0) -> None:
    """Prints simulated seconds and loss after the numbers of updates for which the authors printed them.

    Args:
      updates: of all workers together, up to 8000.
      hidden: the width of the MLP.
      seed: of data and parameters.
    """
    # The notebook's inner rate follows a cosine over all 400 deliveries; here these are scaled by it.
    rate = optax.cosine_decay_schedule(1.0, 400, alpha=1e-6 / 2e-4)
    algorithm = jd.asynchronous_local(
        fresh_each_round(optax.adamw(2e-4, weight_decay=0.01)),
        optax.chain(optax.scale_by_schedule(rate), optax.sgd(0.07, momentum=0.9)),
        clock=jd.clock.speeds([1 / seconds for seconds in SECONDS]),
        local_steps=LOCAL_STEPS,
        grace=0.5,
        weight=lambda staleness: 0.5,
    )
    examples, (first, last) = mixture(seed), jax.random.split(jax.random.key(seed))
    stream = jd.data.Stream(examples, np.split(np.arange(EXAMPLES), 4), batch_size=BATCH, seed=seed)
    trainer = jd.execute(algorithm, loss_fn, workers=4)
    state = trainer.init([layer(first, DIMENSION, hidden), layer(last, hidden, CLASSES)])
    tests = jax.tree.map(lambda x: x[:10_000].reshape(20, 500, *x.shape[1:]), examples)
    measure = jax.jit(lambda z: jax.lax.map(lambda x: loss_fn(z, x, None)[0], tests).mean())
    print("updates  seconds    loss   printed: seconds    loss")
    step, done, now = 0, 0, 0.0
    for count, (seconds, loss) in PRINTED.items():
        while done < min(count, updates):
            state, metrics = trainer.step(state, stream.batch(step))
            step, done = step + 1, LOCAL_STEPS * int(metrics["deliveries"])
            now = float(metrics["simulated_seconds"])
        if count <= updates:
            ours = float(measure(jax.device_get(trainer.readout(state))))
            print(f"{done:7} {now:8.1f} {ours:7.3f} {seconds:18.1f} {loss:7.3f}", flush=True)


if __name__ == "__main__":
    tyro.cli(study)
