"""A small experiment for tests that start a run twice, and a way to interrupt any run."""

import contextlib
import dataclasses
import warnings
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.run.loop.tracker import Tracker

X = np.random.default_rng(0).normal(size=(64, 2)).astype(np.float32)
HELD_OUT = X[:8] + 1


class Killed(BaseException):
    """Stands for a kill: nothing in jaxdist handles it."""


def squared_error(w, x, key):
    return jnp.mean((x @ w - x[:, 0]) ** 2), {}


def make_task(workers=2, loss_fn=squared_error, test=HELD_OUT):
    def measure(w, x):
        return {"error": (x @ w - x[:, 0]) ** 2}

    return jd.tasks.Task(
        init=lambda key: jax.random.normal(key, (2,)),
        loss_fn=loss_fn,
        stream=jd.data.Stream(X, jd.data.split.iid(64, workers, seed=0), batch_size=4, seed=0),
        evaluations={"test": jd.tasks.evaluation.mean(measure, test, better="lower")},
    )


def make_experiment(optimizer=None, **fields):
    experiment = jd.Experiment(
        algorithm=jd.all_reduce(optimizer or optax.sgd(0.1)),
        task=make_task(),
        steps=8,
        workers=2,
        save_every=4,
        evaluate_every=4,
        writers=(),
    )
    return dataclasses.replace(experiment, **fields)


@contextlib.contextmanager
def killed_at_first_save(*, has_saved=True):
    """Ends the run of a block when its first checkpoint is on disk, or just before."""
    save = Tracker.save

    def save_and_die(tracker, state, step):
        if has_saved:
            save(tracker, state, step)
            tracker.wait_for_saves()
        raise Killed

    with mock.patch.object(Tracker, "save", save_and_die), pytest.raises(Killed):
        yield


@contextlib.contextmanager
def collect_warnings():
    """Yields a list that has the messages of the block's result warnings when it ends."""
    messages = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", jd.ResultWarning)
        yield messages
    messages += [str(warning.message) for warning in caught]


def read_files(folder):
    """The files of a run, without those that every start may touch."""
    files = (path for path in folder.rglob("*") if path.is_file())
    volatile = {"lock", "status", "compiled"}
    return {x: x.read_bytes() for x in files if x.relative_to(folder).parts[0] not in volatile}
