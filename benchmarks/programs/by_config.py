"""The steps of a config: the arguments are the steps of a round, the file and its options."""

import sys
from itertools import cycle

import jax
from protocol import serve

import jaxdist as jd
from jaxdist.run.config.config_file import read

BATCHES = 4

steps, file, *options = sys.argv[1:]
experiment = read(file, options).experiment
task = experiment.task
trainer = jd.execute(experiment.algorithm, task.loss_fn, workers=experiment.workers)
state = trainer.init(task.init(jax.random.key(0)))
batches = cycle([trainer.put_batch(task.stream.batch(step)) for step in range(BATCHES)])
metrics = {}


def turn():
    """The steps of a round."""
    global state, metrics
    for _ in range(int(steps)):
        state, metrics = trainer.step(state, next(batches))
    jax.block_until_ready(state)


serve(turn, lambda: metrics["loss"])
