"""A worker that spans two processes trains on every example of batches whose size varies."""

import pytest
import runs

PROGRAM = """
import numpy as np, optax, jaxdist as jd

jd.processes.initialize()
batches = [np.ones((rows, 1), np.float32) for rows in (8, 16, 8, 24)]
task = jd.tasks.Task(
    init=lambda key: np.zeros((), np.float32),
    loss_fn=lambda w, x: -(w * x).sum(),
    stream=jd.data.from_iterable(lambda epoch: batches, workers=1),
)
for steps in 2, 4:  # The second start resumes at a short batch.
    experiment = jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(1.0)),
        task=task,
        steps=steps,
        workers=1,
        writers=(),
        execution=jd.Execution(spread_examples=True),
    )
    outcome = jd.train(experiment, FOLDER, verbose=False)
print("examples:", float(outcome.model))
"""


@pytest.mark.slow
@pytest.mark.processes
def test_a_resume_at_a_short_batch_drops_no_later_example(tmp_path):
    for output, _ in runs.together(PROGRAM.replace("FOLDER", repr(str(tmp_path)))):
        assert "examples: 56.0" in output
