"""LoRA on a pretrained Llama, trained by jaxdist on one device."""

import os

import jax
import numpy as np
import optax
from protocol import asked, serve
from workloads import LEARNING_RATE, LLAMA_FOLDER, LORA_RANK, WEIGHT_DECAY, batches, lora_matrix

import jaxdist as jd

work, _ = asked()
model, base, *_ = jd.models.load_pretrained(os.environ[LLAMA_FOLDER])
calls = [*zip(*(x[:, None] for x in batches(work)), strict=True)]


def loss(params, batch, key=None):
    """The loss that `jd.tasks.text` computes."""
    states, embedding = jd.models.lora.apply(model, params, batch[0], method="features")
    return jd.models.tiled_cross_entropy(states, embedding, batch[1]).mean(), {}


params = jd.models.lora.init(model, base, calls[0][0][0], rank=LORA_RANK, key=jax.random.key(0))
for layer in params["lora"]["blocks"].values():
    layer["a"] = np.broadcast_to(lora_matrix(layer["a"].shape[1]), layer["a"].shape)
optimizer = optax.adamw(LEARNING_RATE, weight_decay=WEIGHT_DECAY)
trainer = jd.execute(jd.all_reduce(optimizer), loss, workers=1, frozen=("base",))
state = trainer.init(params, share_frozen=True)


def turn():
    """The steps of a round."""
    global state
    for batch in calls:
        state, _ = trainer.step(state, batch)
    jax.block_until_ready(state)


def loss_of_first_row():
    """Of the trained model."""
    row = tuple(x[0, :1] for x in calls[0])
    return jax.jit(loss)(trainer.readout(state, share_frozen=True), row)[0]


serve(turn, loss_of_first_row)
