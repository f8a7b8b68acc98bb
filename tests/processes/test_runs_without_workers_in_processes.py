"""In a run with global batches, each process loads its own rows, and all get the model of one process."""

import pytest
import runs

pytestmark = [pytest.mark.processes, pytest.mark.slow]

PROGRAM = """
import jax, numpy as np, optax
import jaxdist as jd

jd.processes.initialize()
x = np.random.default_rng(0).normal(size=(64, 4)).astype(np.float32)
read = []


class Rows:
    batch_size = 8

    def batch(self, step, *, examples=None):
        rows = np.arange(8)[examples or slice(None)]
        read.append((step, rows.tolist()))
        return x[8 * step + rows]


def loss(w, x):
    return ((x @ w - 1) ** 2).sum()


if {has_mesh}:
    jax.set_mesh(jax.make_mesh((2, 2), ("data", "model")))
task = jd.tasks.Task(init=lambda key: np.zeros(4, np.float32), loss_fn=loss, stream=Rows())
algorithm = jd.all_reduce(optax.sgd(0.01))
experiment = jd.Experiment(algorithm=algorithm, task=task, steps=6, writers=(), **{form})
model = jd.train(experiment, {folder!r}, verbose=False).model

expected = np.zeros(4)
for batch in x[:48].reshape(6, 8, 4):
    expected -= 0.02 * batch.T @ (batch @ expected - 1)
np.testing.assert_allclose(model, expected, atol=1e-6)
print(sorted({{row for step, rows in read if step > 0 for row in rows}}))
"""


@pytest.mark.parametrize(
    ("form", "has_mesh"),
    [
        pytest.param({}, False, marks=pytest.mark.essential),
        ({}, True),
        ({"worker_axis": "data"}, False),
        pytest.param({"worker_axis": "data"}, True, marks=pytest.mark.essential),
        ({"worker_axis": "data", "workers": 1}, True),
    ],
)
def test_each_process_loads_only_its_rows(form, has_mesh, tmp_path):
    program = PROGRAM.format(form=form, has_mesh=has_mesh, folder=str(tmp_path))
    outputs = runs.together(program, JAX_NUM_CPU_DEVICES="2")
    assert [out.splitlines()[-1] for out, _ in outputs] == ["[0, 1, 2, 3]", "[4, 5, 6, 7]"]
