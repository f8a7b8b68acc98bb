"""The steps of `jd.DPSGD`, with their sampling, without the rest of a run."""

import itertools
import sys

import jax
import optax
from flax import linen as nn
from private_workloads import (
    CLASSES,
    CLIP_NORM,
    LEARNING_RATE,
    NOISE_MULTIPLIER,
    RECORDS,
    WORKLOADS,
    records,
)
from protocol import serve

import jaxdist as jd
from jaxdist.dp_sgd import sampling
from jaxdist.run.experiment import trainer_of

work = WORKLOADS[sys.argv[1]]
convolutions = [x for n in work.channels for x in (nn.Conv(n, (4, 4), 2, "VALID"), nn.relu)]
dense = [x for n in work.hidden for x in (nn.Dense(n), nn.relu)]
model = nn.Sequential([*convolutions, lambda x: x.reshape(len(x), -1), *dense, nn.Dense(CLASSES)])


def loss_fn(params, batch, key):
    """The cross-entropy."""
    return optax.softmax_cross_entropy_with_integer_labels(
        model.apply(params, batch[0]), batch[1]
    ).mean(), {}


stream = jd.data.Stream(records(work), [range(RECORDS)], batch_size=work.batch, seed=0)
task = jd.tasks.Task(lambda key: model.init(key, stream.examples[0][:1]), loss_fn, stream)
privacy, algorithm = (
    jd.DPSGD(epsilon=1, delta=1e-5, clip_norm=CLIP_NORM, ledger="none"),
    jd.all_reduce(optax.sgd(LEARNING_RATE)),
)
trainer = trainer_of(
    jd.Experiment(algorithm=algorithm, task=task, steps=1, workers=1, privacy=privacy)
)
samples = sampling.PoissonStream(
    stream,
    sampling.new_secret(),
    noise_multiplier=NOISE_MULTIPLIER,
    delta=privacy.delta,
    shares_noise=True,
)
state, steps = trainer.init(jax.jit(task.init)(jax.random.key(0))), itertools.count()


def turn():
    """The steps of a round."""
    global state
    for step in itertools.islice(steps, work.steps):
        state, _ = trainer.step(state, samples.batch(step))
    jax.block_until_ready(state)


serve(turn, lambda: optax.tree.size(trainer.readout(state)))
