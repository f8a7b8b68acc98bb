"""While a run saves in the background, the garbage collector does not visit the objects from before."""

import gc
import weakref

import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.utils.garbage_collection import freeze_live_objects

pytestmark = pytest.mark.medium


class Cycle:
    def __init__(self):
        self.itself = self


def is_visited(value):
    return any(x is value for x in gc.get_objects())


@pytest.mark.slow
@pytest.mark.essential
def test_a_run_hides_older_objects_until_it_ends(tmp_path):
    gc.unfreeze()  # conftest.py has frozen them.
    older = Cycle()
    visits = []
    stream = jd.data.Stream(np.ones(4, np.float32), [np.arange(4)], batch_size=2, seed=0)
    experiment = jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(0.1)),
        task=jd.tasks.Task(lambda key: 0.0, lambda w, x, key: (w * x.mean(), {}), stream),
        steps=4,
        workers=1,
        save_every=2,
        callbacks=[jd.Callback(lambda model, step: visits.append(is_visited(older)), every=2)],
        writers=(),
    )
    jd.train(experiment, tmp_path, verbose=False)
    assert visits == [False, False]
    assert is_visited(older)


def test_garbage_is_not_frozen():
    gc.unfreeze()
    garbage = weakref.ref(Cycle())
    with freeze_live_objects():
        assert garbage() is None


def test_what_the_program_has_frozen_stays_frozen():
    frozen = Cycle()
    gc.freeze()
    with freeze_live_objects():
        pass
    assert not is_visited(frozen)
