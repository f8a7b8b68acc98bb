"""A script that calls `jd.train` in several processes."""

import pytest
import runs

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SCRIPT = """
import jax, numpy as np, warnings
import jaxdist as jd
from jaxdist.processes import coordinator

warnings.simplefilter("error", UserWarning)
coordinator.join()
exec(open(CONFIG).read())
outcome = jd.train(experiment(steps=4), FOLDER)
if jax.process_index() == 1:
    print("trained", np.shape(outcome.params["w"]), flush=True)
trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), lambda p, batch, key: (p * batch.mean(), {}), workers=2)
state = trainer.init(jnp.ones(()))
for rows in (1, 2):
    state, _ = trainer.step(state, np.ones((rows, 3)))
"""


def test_one_process_reads_the_parameters_and_none_warns_of_shapes_that_stay(tmp_path):
    """A step takes the rows of all workers, or only those of the process."""
    config = f"CONFIG, FOLDER = {runs.small(tmp_path)!r}, {str(tmp_path / 'run')!r}"
    (first, _), (second, _) = runs.together(config + SCRIPT)
    assert "trained (" not in first
    assert "trained (3,)" in second
