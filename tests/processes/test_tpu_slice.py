"""On a TPU slice JAX sees all hosts without a coordinator. Steps work there, and shared files need one."""

import json

import pytest
import runs
from stand_ins import tpu_slice

UNCONNECTED = """
import json, warnings
import jax.numpy as jnp, numpy as np, optax
import jaxdist as jd

warnings.simplefilter("error", jd.ResultWarning)
os.environ["JOB_COMPLETION_INDEX"] = str(host)  # as in a pod of GKE
algorithm = jd.diloco(optax.sgd(0.25), optax.sgd(1.0), period=1)
outer_only = jd.diloco(optax.identity(), optax.sgd(1.0), period=1)
trainer = jd.execute(algorithm, lambda x, target, key: ((x - target) ** 2, {}), workers=2)
state_of_model = trainer.init(0.0)
for _ in range(20):
    state_of_model, _ = trainer.step(state_of_model, np.float32([1, 2]))
jd.processes.print_once(f"mean {float(trainer.readout(state_of_model)):.2f}")

exec(open(CONFIG).read())
calls = {
    "jd.train": lambda: jd.train(experiment(), "run"),
    "jd.sweep": lambda: jd.sweep(experiment, "sweep", seeds=2),
    "jd.Site": lambda: jd.Site(jd.Joint("shared", site=0, sites=1), outer_only, steps=2),
    "jd.checkpoint.save": lambda: jd.checkpoint.save("saved", 20, state_of_model),
}
errors = {}


def note_error(name, call):
    try:
        call()
    except jd.Refused as error:
        errors[name] = str(error)


for name, call in calls.items():
    note_error(name, call)
files = os.listdir()
del os.environ["JOB_COMPLETION_INDEX"]
jd.processes.initialize()
note_error("own disks", calls["jd.checkpoint.save"])
print(json.dumps([errors, files, jd.checkpoint.steps("saved")]))
"""


@pytest.mark.essential
@pytest.mark.slow
@pytest.mark.processes
def test_without_a_coordinator_steps_train_one_model_and_files_are_rejected(tmp_path):
    ends = tpu_slice.run(f"CONFIG = {runs.small(tmp_path)!r}{UNCONNECTED}", tmp_path)
    assert "".join(output for output, _ in ends).count("mean 1.50") == 1
    for output, _ in ends:
        errors, files, saved_steps = json.loads(output.splitlines()[-1])
        assert "expected a folder that all hosts share" in errors.pop("own disks")
        assert [*errors] == ["jd.train", "jd.sweep", "jd.Site", "jd.checkpoint.save"]
        for name, error in errors.items():
            assert error.startswith(f"JAX sees 2 hosts, and {name} needs")
            assert "write jd.processes.initialize() before" in error
        assert (files, saved_steps) == ([], [])
