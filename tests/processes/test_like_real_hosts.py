"""What accelerators do and CPUs do not: a runtime that numbers the processes, and a JAX without a CPU."""

import json
import os

import jax
import numpy as np
import optax
import pytest
import runs
from stand_ins import object_stores

import jaxdist as jd
from jaxdist.cli.main import main
from jaxdist.processes import coordinator
from jaxdist.run.record import compiled_programs

# `jax.process_index()` is the reverse of the coordinator's number.
REVERSED = """
import json, os, optax, jax, jaxdist as jd, numpy as np
from jax._src.lib import xla_client

make = xla_client.make_cpu_client
xla_client.make_cpu_client = lambda **x: make(**{**x, "node_id": 1 - x["node_id"]})
jd.processes.initialize()
url, sgd, rows = os.environ["URL"], optax.sgd(0.1), np.arange(16, dtype=np.float32)[:, None] ** 2


def errors(params, x):
    return {"error": ((params["w"] - x) ** 2).sum(1)}


task = jd.tasks.Task(
    init=lambda key: {"w": np.zeros(3, np.float32)},
    loss_fn=lambda params, x, key: (errors(params, x)["error"].mean(), {}),
    stream=jd.data.Stream(rows, np.arange(16).reshape(2, 8), batch_size=2, seed=0),
    evaluations={"test": jd.tasks.evaluation.mean(errors, rows, better="lower")},
    predict=lambda params, x: x + params["w"],
    example=rows[:1],
)
options = dict(algorithm=jd.diloco(sgd, sgd, period=2), task=task, workers=2, writers=())
for steps in (2, 4):
    resumed = jd.train(jd.Experiment(steps=steps, **options), f"{url}/run", log=lambda line: None)
joint = jd.Joint(f"{url}/sites", site=0, sites=1, unencrypted=True)
site = jd.train(jd.Experiment(steps=4, joint=joint, **options), f"{url}/site", log=lambda line: None)
sums = [float(x.params["w"][0]) for x in (resumed, site)]
workers = jd.execute(options["algorithm"], task.loss_fn, workers=2).local_workers
print(json.dumps([jax.process_index(), workers, sums]))
"""


@pytest.mark.processes
@pytest.mark.slow
def test_a_run_resumes_in_a_bucket_and_is_a_site_if_the_runtime_numbers_the_processes():
    with object_stores.serving("gs") as environment:
        url = object_stores.fresh("gs")
        # Each process has a device too many, so the first two devices are those of one process.
        ends = runs.together(REVERSED, URL=url, JAX_NUM_CPU_DEVICES="2", **environment)
    first, second = (json.loads(out.splitlines()[-1]) for out, _ in ends)
    assert (first[:2], second[:2]) == ([1, [0]], [0, [1]])
    assert first[2][0] > 1, "it was trained"
    np.testing.assert_allclose([*first[2], *second[2]], first[2][0], rtol=1e-5)


@pytest.mark.medium
def test_a_run_saves_and_loads_without_a_cpu_backend(tmp_path, monkeypatch):
    def without_cpu(real):
        def devices(*args, **options):
            if "cpu" in (*args, *options.values()):
                raise RuntimeError("Unknown backend cpu")
            return real(*args, **options)

        return devices

    for name in ("devices", "local_devices"):
        monkeypatch.setattr(jax, name, without_cpu(getattr(jax, name)))
    task = jd.tasks.digits(2)
    made = jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(0.1)), task=task, steps=1, workers=2, writers=()
    )
    jd.train(made, tmp_path, log=lambda line: None)
    assert jd.load_model(tmp_path).predict(task.example).shape == (1, 10)


@pytest.mark.parametrize("others_have_it", [True, False])
def test_all_processes_use_the_compiled_programs_or_none(tmp_path, monkeypatch, others_have_it):
    monkeypatch.setattr(
        compiled_programs, "_fetch", lambda folder, cache: (cache / "a-cache").touch()
    )
    monkeypatch.setattr(
        coordinator, "all_gather_json", lambda name, x: [x, x if others_have_it else "other"]
    )
    before = jax.config.jax_compilation_cache_dir
    jax.config.update("jax_compilation_cache_dir", None)  # the tests have a cache of their own
    try:
        with compiled_programs.caching_programs(tmp_path):
            kept = os.listdir(jax.config.jax_compilation_cache_dir)
    finally:
        jax.config.update("jax_compilation_cache_dir", before)
    assert kept == ["a-cache"] * others_have_it


# As on a TPU slice, the workers of a process are not consecutive, and the runtime numbers the processes.
INTERLEAVED = """
import os, sys, optax, jaxdist as jd
from jax._src.lib import xla_client
from jaxdist.cli.main import main
from jaxdist.execution.sharding import device_order

make = xla_client.make_cpu_client
xla_client.make_cpu_client = lambda **x: make(**{**x, "node_id": 1 - x["node_id"]})
device_order._order_along_links = lambda groups: groups[::2] + groups[1::2]
code = main(["train", os.environ["CONFIG"], "--workdir", os.environ["RUN"], "--steps", os.environ["STEPS"]])
print(jd.execute(jd.all_reduce(optax.sgd(1.0)), lambda w, x, key: w, workers=4).local_workers)
sys.exit(code)
"""


@pytest.mark.processes
@pytest.mark.slow
def test_a_run_of_interleaved_workers_resumes_and_equals_that_of_one_process(tmp_path):
    config, folder = runs.small(tmp_path), tmp_path / "run"
    given = {"CONFIG": config, "RUN": str(folder), "JAX_NUM_CPU_DEVICES": "2"}
    runs.together(INTERLEAVED, **given, STEPS="17")
    ends = runs.together(INTERLEAVED, **given, STEPS="40")
    assert "resuming: step 17 of 40" in ends[0][0]
    assert [out.splitlines()[-1] for out, _ in ends] == ["(0, 2)", "(1, 3)"]
    assert main(["train", config, "--workdir", str(tmp_path / "alone")]) == 0
    for ours, alone in zip(*map(runs.lines, (folder, tmp_path / "alone")), strict=True):
        assert ours["loss"] == pytest.approx(alone["loss"], rel=1e-4)


# Hosts keep the same program in different folders.
ELSEWHERE = """
import faulthandler, jax, numpy as np, optax, jaxdist as jd

jd.processes.initialize()
exec(compile("def loss(w, x, key): return (w * x).sum(), {}", f"/{jax.process_index()}/a.py", "exec"))
trainer = jd.execute(jd.all_reduce(optax.sgd(1.0)), loss, workers=2)
faulthandler.dump_traceback_later(60, exit=True)
state, _ = trainer.step(trainer.init(np.float32(0)), np.float32([[1], [3]]))
print(trainer.readout(state))
"""


@pytest.mark.processes
@pytest.mark.medium
def test_processes_train_together_if_their_source_files_have_other_paths():
    assert [out.split()[-1] for out, _ in runs.together(ELSEWHERE)] == ["-2.0", "-2.0"]
