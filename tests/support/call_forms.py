"""The four forms in which `jd.execute` can be called, as a parameter of the tests of the engine's promises.

A test is written once, for W workers and batches `[W, examples, ...]`. `form.execute` gives it a trainer that
has been made in that form, and joins the batches for a form that takes global ones.
"""

import math
from typing import NamedTuple

import jax
import numpy as np
import pytest

import jaxdist as jd
from jaxdist.data.batches import join_batch


class Form(NamedTuple):
    """Which of the two arguments a call has."""

    has_axis: bool
    has_workers: bool

    def execute(self, algorithm, loss_fn, *, workers, mesh=None, **options):
        """`jd.execute` in this form. A `mesh` begins with the axis "worker", and may have further ones."""
        if self == SIMULATED:
            return jd.execute(algorithm, loss_fn, workers=workers, mesh=mesh, **options)

        sizes = {} if mesh is None else dict(mesh.shape)
        slices = sizes.pop("worker", workers)
        room = jax.device_count() // math.prod(sizes.values())
        if not self.has_workers:
            slices = workers
        elif slices == workers:  # Otherwise the test has asked for workers that share devices.
            slices = math.gcd(2 * workers, room)
        sizes = {"data": slices, **sizes}
        devices = np.reshape(jax.devices()[: math.prod(sizes.values())], [*sizes.values()])

        trainer = jd.execute(
            algorithm,
            loss_fn,
            mesh=jax.sharding.Mesh(devices, (*sizes,), mesh and mesh.axis_types),
            worker_axis="data" if self.has_axis else None,
            workers=workers if self.has_workers else None,
            **options,
        )
        return JoiningTrainer(trainer)


SIMULATED = Form(has_axis=False, has_workers=True)
FORMS_WITH_WORKERS = {
    "workers": SIMULATED,
    "worker_axis": Form(has_axis=True, has_workers=False),
    "worker_axis and workers": Form(has_axis=True, has_workers=True),
}
FORMS = {"plain": Form(has_axis=False, has_workers=False), **FORMS_WITH_WORKERS}

in_every_form = pytest.mark.parametrize("form", [*FORMS.values()], ids=[*FORMS])
in_every_form_with_workers = pytest.mark.parametrize(
    "form", [*FORMS_WITH_WORKERS.values()], ids=[*FORMS_WITH_WORKERS]
)


class JoiningTrainer:
    """A trainer of global batches, whose methods take batches with an axis of workers."""

    def __init__(self, trainer):
        self._trainer = trainer

    def __getattr__(self, name):
        return getattr(self._trainer, name)

    def step(self, state, batch):
        return self._trainer.step(state, self._join(batch))

    def steps(self, state, batches):
        return self._trainer.steps(state, self._join(batches, leading=1))

    def check(self, state, batch, *, leading=0):
        return self._trainer.check(state, self._join(batch, leading), leading=leading)

    def replay(self, state, batch, **options):
        return self._trainer.replay(state, self._join(batch), **options)

    def lower(self, params, batch):
        return self._trainer.lower(params, self._join(batch))

    def put_batch(self, batch, *, leading=0):
        return self._trainer.put_batch(self._join(batch, leading), leading=leading)

    def _join(self, batch, leading=0):
        if not leading:
            return join_batch(jax.device_get(batch), batch_axes=self.spec.execution.batch_axes)
        count = len(jax.tree.leaves(batch)[0])
        steps = [self._join(jax.tree.map(lambda x, i=i: x[i], batch)) for i in range(count)]
        return jax.tree.map(lambda *x: np.stack(x), *steps)
