"""A run trains, saves and resumes whichever private name of another library is gone."""

import inspect
import json
import re
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import runs

import jaxdist as jd
from jaxdist.jaxprs.editing import remove_dead_code
from jaxdist.testing import laws
from jaxdist.utils import compat

# By the function of `compat` that finds it: a module or an object, and the name that it loses.
PRIVATE = {
    "distributed_state": ("jax._src", "distributed"),
    "gloo_module": ("jax._src", "lib"),
    "mark_default_context": ("multiprocessing", "context"),
    "orbax_client_getter": ("orbax.checkpoint", "multihost"),
    "dce_jaxpr": ("jax.interpreters.partial_eval", "dce_jaxpr"),
    "subchunking": ("orbax.checkpoint._src.arrays", "subchunking"),
    "orbax_trees": ("orbax.checkpoint._src.metadata.tree", "InternalTreeMetadata"),
    "grain_batching": (
        "grain._src.python.dataset.transformations.batch:BatchMapDataset",
        "_batch_fn",
    ),
    "grain_shard_options": ("grain:DataLoader", "_shard_options"),
    "is_zonal": ("gcsfs.extended_gcsfs", "ExtendedGcsFileSystem"),
    "muon": ("optax.contrib", "_muon"),
    "cudnn_attention": ("jax._src.cudnn", "fused_attention_stablehlo"),
    "mesh_readers": ("jax._src", "shard_map"),
    "lowering": ("jax._src.interpreters.mlir", "lower_with_sharding_in_types"),
    "thread_resources": ("jax._src.mesh", "thread_resources"),
    "register_before_threads_end": ("threading", "_register_atexit"),
}
# The library itself still needs the name, so only code of jaxdist finds it missing.
HIDE = """
import pkgutil, sys

def hide(where, name):
    holder = pkgutil.resolve_name(where)
    kind = holder if isinstance(holder, type) else type("Hiding", (type(holder),), {})
    usual = kind.__getattribute__

    def get(self, wanted):
        caller = sys._getframe(1)
        while caller.f_code is get.__code__:  # two names of one module are hidden
            caller = caller.f_back
        if wanted == name and caller.f_globals.get("__name__", "").startswith("jaxdist"):
            raise ImportError(f"{name} is hidden") if kind is not holder else AttributeError(name)
        return usual(self, wanted)

    kind.__getattribute__ = get
    if kind is not holder:
        holder.__class__ = kind
"""
TRAIN = """
import json, os, warnings
import grain, jax.numpy as jnp, numpy as np, optax
import jaxdist as jd

warnings.simplefilter("always", RuntimeWarning)
jd.processes.initialize()
rows = [{"target": np.float32([i, -2 * i, 1])} for i in range(12)]

def experiment(steps):
    task = jd.tasks.Task(
        init=lambda key: {"a": jnp.zeros(3), "b": jnp.ones(3)},
        loss_fn=lambda p, batch, key: (jnp.mean((p["a"] + p["b"] - batch["target"]) ** 2), {}),
        stream=jd.data.from_grain(grain.MapDataset.source(rows).repeat().batch(4), workers=2),
    )
    algorithm = jd.sharded_all_reduce(optax.sgd(0.1, momentum=0.5), unit="leaf")
    return jd.Experiment(algorithm=algorithm, task=task, steps=steps, workers=2, writers=())

jd.train(experiment(2), os.environ["FOLDER"])
params = jd.train(experiment(4), os.environ["FOLDER"], resume="must").params
print(json.dumps(np.asarray(params["a"]).tolist()))
"""


def hiding(*functions):
    return HIDE + "".join(f"hide{PRIVATE[name]}\n" for name in functions)


def reference():
    """The parameter `a` after four steps of `TRAIN`."""
    targets = np.array([[i, -2 * i, 1] for i in range(12)], np.float64).reshape(3, 4, 3).mean(1)
    a, momentum = np.zeros(3), np.zeros(3)
    for step in range(4):
        momentum = 0.5 * momentum + 2 / 3 * (2 * a + 1 - targets[step % 3])
        a = a - 0.1 * momentum
    return a


def warned(errors):
    return re.findall(r"RuntimeWarning: jaxdist cannot use the private name (.*?) of the", errors)


@pytest.mark.medium
def test_every_private_name_is_hidden_by_a_test_and_present_in_the_installed_versions():
    finders = {n: f for n, f in vars(compat).items() if n[0] != "_" and hasattr(f, "cache_clear")}
    assert finders.keys() == {*PRIVATE, "jit_cache_size"}
    assert all(inspect.unwrap(find)() is not None for find in finders.values())


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.fresh_interpreter  # One name is needed when jaxdist is imported.
@pytest.mark.parametrize("function", PRIVATE)
def test_a_single_process_trains_saves_and_resumes_without_a_private_name(function, tmp_path):
    asked = f"\nfrom jaxdist.utils import compat\nassert compat.{function}() is None"
    done = subprocess.run(
        [sys.executable, "-c", hiding(function) + TRAIN + asked],
        env=runs.environment(FOLDER=str(tmp_path / "run")),
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    np.testing.assert_allclose(json.loads(done.stdout.splitlines()[-1]), reference(), rtol=1e-5)
    assert len(warned(done.stderr)) == 1, done.stderr


@pytest.mark.slow
@pytest.mark.processes
def test_two_processes_train_save_and_resume_without_any_private_name_of_jax(tmp_path):
    hidden = "distributed_state", "dce_jaxpr", "subchunking", "grain_batching"
    for out, err in runs.together(hiding(*hidden) + TRAIN, FOLDER=str(tmp_path / "run")):
        np.testing.assert_allclose(json.loads(out.splitlines()[-1]), reference(), rtol=1e-5)
        names = warned(err)
        assert "jax._src.distributed.global_state" in names
        assert len(names) == len({*names})


@pytest.mark.slow
@pytest.mark.processes
def test_two_processes_that_cannot_reach_their_coordinator_suggest_a_fix():
    ask = """
from jaxdist.errors import Refused
from jaxdist.processes import coordinator
coordinator.join()
try:
    coordinator.barrier("test", 0)
except Refused as error:
    print(coordinator.rank_and_size(), error)
"""
    ends = runs.together(hiding("distributed_state", "orbax_client_getter") + ask)
    for process, (out, _) in enumerate(ends):
        assert f"({process}, 2) jaxdist cannot find the coordinator" in out
        assert "run a single process, upgrade jaxdist" in out


def test_a_check_that_cannot_count_compilations_reports_it(monkeypatch):
    monkeypatch.setattr(jax, "jit", lambda function: function)
    compat.jit_cache_size.cache_clear()
    try:
        with pytest.warns(RuntimeWarning, match="private name _cache_size"):
            assert "not checked" in str(laws.one_compile(None, steps=3))
    finally:
        compat.jit_cache_size.cache_clear()


def test_the_fallback_removes_dead_code_and_keeps_the_results(monkeypatch):
    monkeypatch.setattr(compat, "dce_jaxpr", lambda: None)
    program = jax.make_jaxpr(lambda x, y, z: (2 * jnp.sin(x), x * y, z, 1.0))(1.0, 2.0, 3.0)
    smaller, needed = remove_dead_code(program, [True, False, True, True])
    assert (len(smaller.eqns), needed) == (2, [True, False, True])
    results = jax.jit(jax.extend.core.jaxpr_as_fun(smaller))(0.5, 3.0)
    np.testing.assert_allclose(results, [2 * np.sin(0.5), 3.0, 1.0], rtol=1e-6)


@pytest.mark.medium
def test_the_fallback_separates_leaves_inside_of_one_jit(monkeypatch):
    monkeypatch.setattr(compat, "dce_jaxpr", lambda: None)
    halved = jax.jit(lambda g: jax.tree.map(lambda x: -0.5 * x, g))
    algorithm = jd.sharded_all_reduce(optax.stateless(lambda g, _: halved(g)), unit="leaf")
    trainer = jd.execute(algorithm, lambda p, x, key: (x @ p["a"] + 2 * x @ p["b"], {}), workers=2)
    start, batch = {"a": jnp.zeros(2), "b": jnp.zeros(2)}, np.float32([[1, 2], [3, 6]])
    params = trainer.readout(trainer.step(trainer.init(start), batch)[0])
    np.testing.assert_allclose([params["a"], params["b"]], [[-1, -2], [-2, -4]])
