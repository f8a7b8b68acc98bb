"""A Llama or a GPT from a folder, trained by jaxdist with a process for each worker."""

import os

import jax
import jax_ranks
import optax
from protocol import asked
from workloads import LEARNING_RATE, LLAMA_FOLDER, WEIGHT_DECAY, batches

import jaxdist as jd

work, _ = asked()
jax_ranks.join()


def loss(params, batch, key):
    """The loss that `jd.tasks.text` computes."""
    states, embedding = model.apply({"params": params}, batch[0], method="features")
    return jd.models.tiled_cross_entropy(states, embedding, batch[1]).mean(), {}


optimizer = optax.adamw(LEARNING_RATE, weight_decay=WEIGHT_DECAY)
# Before any other use of JAX, `jd.execute` gives each process its share of the cores, as `torch_ranks` does.
trainer = jd.execute(jd.all_reduce(optimizer), loss, workers=work.workers)
loaded = jd.models.load_pretrained(os.environ[LLAMA_FOLDER])
model, state = loaded.model, trainer.init(loaded.params)
del loaded
calls = [
    *zip(
        *(
            x.reshape(work.steps, work.workers, -1, x.shape[-1]) % model.vocabulary
            for x in batches(work)
        ),
        strict=True,
    )
]


def turn():
    """The steps of a round."""
    global state
    for batch in calls:
        state, _ = trainer.step(state, batch)
    jax.block_until_ready(state)


def loss_of_first_row():
    """Of the trained model."""
    row = tuple(x[0, :1] for x in calls[0])
    return jax.jit(lambda state: loss(trainer.readout(state), row, None)[0])(state)


jax_ranks.run(turn, loss_of_first_row)
