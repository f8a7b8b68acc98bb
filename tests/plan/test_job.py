"""What a job needs: against arrays on devices, against real processes, and what does not fit."""

import dataclasses
import json
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import runs
from support.compilers import require_devices

import jaxdist as jd
from jaxdist.cli import main, plan_check, plan_job
from jaxdist.execution.sharding import state_sharding
from jaxdist.execution.trainer import Trainer
from jaxdist.plan import costs, fit, predict, targets
from jaxdist.plan.job import PROCESS_BYTES, CompiledStep, Job, job, state_share
from jaxdist.run.config import config_file

# A table of which each example uses one row; each process notes what it has needed at its end.
TABLE = '''"""Fits a table."""

import atexit
import json
import os
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd


def experiment(
    *, rows: int = 1 << 16, workers: int = 2, batch_size: int = 8, method: str = "all_reduce", fsdp: int = 1,
    accumulate: int = 1, spread: bool = False,
) -> jd.Experiment:
    """Fits a table."""
    examples = {"row": np.arange(64, dtype=np.int32), "y": np.ones(64, np.float32)}

    def note():
        peak = Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0]
        written = Path("/proc/self/io").read_text().split("\\nwrite_bytes:")[1].split()[0]
        file = Path(os.environ["NOTES"], str(jax.process_index()))
        file.write_text(json.dumps([int(peak) * 1024, int(written)]))

    if "NOTES" in os.environ:
        atexit.register(note)

    def loss_fn(params, batch, key):
        return jnp.mean((params["table"][batch["row"]].sum(1) - batch["y"]) ** 2), {}

    optimizer = optax.sgd(0.01)
    methods = {
        "all_reduce": lambda: jd.all_reduce(optimizer),
        "gossip": lambda: jd.gossip(optimizer, jd.topology.ring(workers)),
    }
    return jd.Experiment(
        algorithm=methods[method](),
        task=jd.tasks.Task(
            loss_fn=loss_fn,
            init=lambda key: {"table": 0.01 * jax.random.normal(key, (rows, 256))},
            stream=jd.data.Stream(
                examples, jd.data.split.iid(64, workers, seed=0), batch_size=batch_size, seed=0
            ),
        ),
        steps=2,
        workers=workers,
        save_every=2,
        writers=(),
        execution=jd.Execution(
            model_axes=(("fsdp", fsdp),), accumulate=accumulate, spread_examples=spread and "auto"
        ),
    )
'''
NEEDS = Job(8, 2, *[1e6] * 7, 1.0, 1e6, 1e6)


@pytest.fixture
def table(tmp_path):
    file = tmp_path / "table.py"
    file.write_text(TABLE)
    return str(file)


@pytest.mark.parametrize("fsdp", [1, 2])
@pytest.mark.parametrize(
    "method",
    [
        lambda: jd.all_reduce(optax.sgd(0.1, momentum=0.9)),
        lambda: jd.sharded_all_reduce(optax.sgd(0.1, momentum=0.9)),
        lambda: jd.gossip(optax.sgd(0.1, momentum=0.9), jd.topology.ring(4)),
        lambda: jd.diloco(optax.sgd(0.1), optax.sgd(0.7, momentum=0.9), period=4),
    ],
    ids=["all_reduce", "sharded_all_reduce", "gossip", "diloco"],
)
def test_a_state_takes_on_each_device_the_bytes_of_its_shapes(method, fsdp):
    def loss(params, batch, key):
        return jnp.mean((batch @ params["w"]) ** 2) + jnp.sum(params["b"] ** 2), {}

    params = {"w": jnp.ones((64, 32)), "b": jnp.ones(7)}
    axes = (("fsdp", fsdp),)

    def trainer(devices):
        mesh = state_sharding.default_mesh(4, devices, model_axes=axes)
        return jd.execute(method(), loss, workers=4, mesh=mesh)

    held = dict.fromkeys(jax.devices()[: 4 * fsdp], 0)
    whole = 0
    for x in jax.tree.leaves(trainer([*held]).init(params)):
        whole += x.nbytes
        for shard in x.addressable_shards:
            held[shard.device] += shard.data.nbytes
    state = trainer(jax.devices()[:fsdp]).abstract_state(params)
    share = state_share(state, workers=4, chips=fsdp, on_host=2)
    assert {*held.values()} == {share.device}
    assert share.total == whole
    assert whole / (2 * fsdp) <= share.written < whole


def test_a_plan_counts_the_shards_of_the_outer_state():
    def loss(params, batch):
        return jnp.mean((batch @ params) ** 2)

    stream = jd.data.Stream(
        np.ones((8, 4096), np.float32), [[i] for i in range(8)], batch_size=1, seed=0
    )
    experiment = jd.Experiment(
        algorithm=jd.diloco(optax.sgd(0.1), optax.sgd(0.7, momentum=0.9), period=4),
        task=jd.tasks.Task(init=lambda key: jnp.zeros((4096, 4096)), loss_fn=loss, stream=stream),
        steps=4,
        workers=8,
    )
    contents = plan_job.contents_of(experiment, plan_job.run_shapes(experiment), gradient_bytes=0)
    needed = job(contents, costs.lay_out("h100:8", 8), step_seconds=1, store_bandwidth=1e9)
    model_bytes = 4 * 4096**2
    assert needed.step_bytes / model_bytes == pytest.approx(1 + 2 / 8, abs=0.01)
    assert needed.checkpoint_bytes / model_bytes == pytest.approx(8 + 2)


@pytest.mark.medium
def test_a_plan_warns_without_check_if_a_chip_is_too_small(table, capsys):
    options = ["--target", "v5e:2x2", "--workers", "4", "--rows", "10000000"]
    assert main.main(["plan", table, *options]) == 0
    assert "warning: --workers 4 may not fit v5e:2x2: device memory" in capsys.readouterr().err


def test_frozen_weights_count_once_and_microbatches_share_the_activations(table):
    made, size = config_file.read(table, ["--accumulate", "4"]).experiment, 4 * 256 * (1 << 16)
    task = made.task._replace(
        init=lambda key: {**made.task.init(key), "bias": jnp.zeros(1)}, frozen=["table"]
    )
    tuning = dataclasses.replace(made, task=task)
    contents = plan_job.contents_of(tuning, plan_job.run_shapes(tuning), gradient_bytes=size)
    needed = job(contents, on_small_hosts(2), step_seconds=1, store_bandwidth=1e9)
    assert (needed.start_bytes, needed.evaluation_bytes) == pytest.approx(
        (size, 1.25 * size), rel=1e-3
    )


def test_the_memory_of_a_gradient_has_no_float32_copy_of_frozen_bfloat16_layers():
    def loss(x, layers, key):
        return jax.lax.scan(lambda x, w: (x @ w, None), x, layers)[0].sum(), {}

    x, layers = (jax.ShapeDtypeStruct(shape, jnp.bfloat16) for shape in ((8, 256), (64, 256, 256)))
    assert predict.gradient_cost(loss, x, layers).bytes < layers.size


def on_small_hosts(workers, *, chips=1):
    """Workers on hosts of one device each."""
    layout = costs.lay_out("v5e:4x4", workers, chips=chips)
    host = layout.chip.host._replace(chips=1)
    return layout._replace(chip=layout.chip._replace(host=host))


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    [
        (),
        ("--method", "gossip"),
        ("--workers", "1", "--fsdp", "2"),
    ],
    ids=["all_reduce", "gossip", "fsdp"],
)
def test_real_processes_use_the_predicted_memory(tmp_path, table, words):
    def run(name, *words):
        """The most memory that a process has needed, and the most that one has written."""
        (tmp_path / name).mkdir()
        port = runs.free_port()
        more = {"NOTES": str(tmp_path / name), "MALLOC_MMAP_THRESHOLD_": "1000000"}
        both = [runs.join(i, port, table, tmp_path / f"{name}_run", *words, **more) for i in (0, 1)]
        assert [runs.ended(process)[0] for process in both] == [0, 0]
        notes = [json.loads((tmp_path / name / str(i)).read_text()) for i in (0, 1)]
        return max(peak for peak, _ in notes), max(written for _, written in notes)

    made = config_file.read(table, words).experiment
    chips, model = plan_job.devices_per_worker(made), 4 * 256 * (1 << 16)
    contents = plan_job.contents_of(made, plan_job.run_shapes(made), gradient_bytes=model)
    layout = on_small_hosts(made.workers, chips=chips)
    needed = job(contents, layout, step_seconds=1.0, store_bandwidth=1e9)
    peak, written = run("table", *words)
    empty, _ = run("empty", *words, "--rows", "64")
    # On CPU the memory of a device is that of the host, which also holds the parameters that it has made.
    made_here = needed.host_start_bytes - PROCESS_BYTES
    share = state_share(contents.state, workers=made.workers, chips=chips, on_host=1)
    predicted = max(needed.start_bytes + made_here, needed.save_bytes + share.written)
    assert 0.5 * predicted < peak - empty < 1.2 * predicted
    # Random numbers are stored compressed, to 92 %.
    assert 0.9 * share.written < written < share.written


@pytest.mark.parametrize(("method", "models"), [("all_reduce", 1), ("gossip", 16)])
def test_an_export_needs_what_the_readout_reads(table, method, models):
    made = config_file.read(table, ["--workers", "16", "--method", method]).experiment
    contents = plan_job.contents_of(made, plan_job.run_shapes(made), gradient_bytes=0)
    assert contents.export_bytes == (models + 2) * 4 * 256 * (1 << 16)


def test_a_smaller_batch_is_suggested_only_if_there_is_one(table):
    made = config_file.read(table, ["--workers", "2"]).experiment
    layout = costs.lay_out("v5e:2x4", 2)
    for parts in (4, 8):  # of eight examples
        split = dataclasses.replace(made, execution=jd.Execution(accumulate=parts))
        contents = plan_job.contents_of(split, plan_job.run_shapes(split), gradient_bytes=1e12)
        needed = job(contents, layout, step_seconds=1.0, store_bandwidth=1e9)
        assert ("smaller batch" in next(fit.device_memory(needed, layout))) == (parts == 4)


def test_a_job_reads_and_saves_in_the_time_that_its_bytes_take(table):
    made = config_file.read(table, ["--workers", "16"]).experiment
    contents = plan_job.contents_of(made, plan_job.run_shapes(made), gradient_bytes=0)
    layout = costs.lay_out("v5e:4x4", 16)
    needed = job(contents, layout, step_seconds=0.5, store_bandwidth=1e9)
    model, batch = 4 * 256 * (1 << 16), 8 * (4 + 4)
    assert needed.hosts == 4
    assert needed.read_bytes == 4 * batch / 0.5
    assert needed.checkpoint_bytes == model + 4  # the step
    assert needed.save_seconds == (model + 4) / 1e9
    every = contents._replace(reads="all")
    assert job(every, layout, step_seconds=0.5, store_bandwidth=1e9).read_bytes == 16 * batch / 0.5
    # With eight devices a worker has two hosts.
    spread = costs.lay_out("v5e:4x4", 2, chips=8)
    for reads, workers in (("devices", 0.5), ("workers", 1)):
        needed = job(contents._replace(reads=reads), spread, step_seconds=0.5, store_bandwidth=1e9)
        assert needed.read_bytes == workers * batch / 0.5


@pytest.mark.parametrize(
    ("change", "place", "cure"),
    [
        ({"start_bytes": 5e10}, "device memory: at the start", '("fsdp", 4)'),
        ({"step_bytes": 2e10}, "device memory: in a step", "write a smaller batch"),
        ({"evaluation_bytes": 2e10}, "device memory: in an evaluation", '("fsdp", 2)'),
        ({"host_start_bytes": 1e12}, "host memory: at the start", "from files"),
        ({"host_save_bytes": 1e12}, "host memory: while a checkpoint is saved", "from files"),
        ({"read_bytes": 6e8}, "reading: 2 hosts read 1.20 GB/s", "jd.data.Stream"),
        ({"save_seconds": 90.0}, "saving: a checkpoint of 1.00 MB takes 90.0 s", "save_every"),
    ],
)
def test_a_job_that_does_not_fit_gives_a_one_line_error_with_a_suggested_fix(change, place, cure):
    layout = costs.lay_out("v5e:2x4", 8)
    given = {"store_bandwidth": 1e9, "reads_store": True, "save_every_seconds": 60.0}
    assert not [*fit.misfits(NEEDS, layout, **given)]
    (line,) = fit.misfits(NEEDS._replace(**change), layout, **given)
    assert place in line
    assert cure in line


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (
            ["--workers", "8"],
            "hosts: 2 of 4 have no worker; write --workers 16, or rent a slice of 8",
        ),
        (
            ["--workers", "24"],
            "--workers 24 do not fill slices of v5e:4x4, which hold 16 workers each",
        ),
        (["--workers", "65"], "65 workers on v5e:4x4: --workers 65 with 64 examples"),
        (
            ["--workers", "16", "--rows", "10000000", "--store-bandwidth", "1e12"],
            "device memory: at the start each needs 30.7 GB",
        ),
        (
            ["--workers", "8", "--fsdp", "2", "--batch-size", "7"],
            "batch: 7 examples cannot be shared by the 2 devices of a worker (fsdp)",
        ),
        (
            ["--workers", "4", "--fsdp", "4", "--accumulate", "4"],
            "many times the bytes; write accumulate=2, or a batch size of 16",
        ),
    ],
)
def test_check_rejects_a_job_that_does_not_fit_before_it_compiles(
    capsys, monkeypatch, table, words, line
):
    monkeypatch.delattr(targets, "devices")
    assert main.main(["plan", table, "--check", "--target", "v5e:4x4", *words]) == 2
    output = capsys.readouterr()
    assert line in output.err
    assert len(output.err.splitlines()) == 1
    assert "fits" not in output.out


@pytest.mark.slow
@pytest.mark.parametrize(
    ("batch_size", "accumulate", "fixes"),
    [
        (8, 4, ["--accumulate 2, or a batch size of 16"]),
        (12, 2, ["--accumulate 1, or a batch size of 16"]),
        (6, 1, ["a batch size of 8"]),
        (8, 2, []),
    ],
)
def test_train_warns_of_the_microbatches_that_check_rejects(
    capsys, tmp_path, table, batch_size, accumulate, fixes
):
    words = f"--rows 64 --fsdp 4 --batch-size {batch_size} --accumulate {accumulate}".split()
    assert main.main(["train", table, *words, "--workdir", str(tmp_path / "run")]) == 0
    lines = "".join(capsys.readouterr()).splitlines()
    assert [x.split("; write ")[1] for x in lines if "cannot be shared" in x] == fixes


@pytest.mark.medium
@pytest.mark.parametrize("command", [["inspect"], ["plan", "--check"]], ids=["inspect", "plan"])
def test_a_step_is_compiled_for_the_mesh_of_the_run(monkeypatch, table, command):
    meshes = []

    def lower(trainer, params, batch):
        meshes.append(dict(trainer.mesh.shape))
        return jax.jit(abs).lower(1.0)

    monkeypatch.setattr(Trainer, "lower", lower)
    monkeypatch.setattr(targets, "devices", lambda target: jax.devices())
    monkeypatch.setattr(
        "jaxdist.execution.options.should_spread", lambda value, *_, **__: value == "auto"
    )
    name, *flags = command
    assert main.main([name, table, *flags, "--target", "h100:8", "--spread", "--fsdp", "2"]) == 0
    assert meshes == [{"worker": 2, "examples": 2, "fsdp": 2}]


@pytest.mark.medium
def test_spread_examples_leave_no_host_idle_and_replicate_the_parameters(monkeypatch, table):
    compiled = CompiledStep(state_bytes=1e6, peak_bytes=2e6)
    monkeypatch.setattr(plan_check, "compiled_step", lambda *_: compiled)
    jobs = {}
    for words in ([], ["--spread"]):
        made = config_file.read(table, words).experiment
        layout = plan_check.lay_out_run(made, "h100:8*2")
        jobs[layout.chips] = plan_check.check(
            made, "h100:8*2", layout, utilisation=0.4, store_bandwidth=1e9
        )

    (_, [line]), (spread, lines) = jobs[1], jobs[8]
    assert "1 of 2 have no worker" in line
    assert (spread.hosts, lines) == (2, [])
    assert spread.start_bytes >= 2 * (1 << 16) * 256 * 4


@pytest.mark.tpu
@pytest.mark.slow
def test_check_compiles_a_job_that_fits_and_reports_it(capsys, table):
    require_devices("v5e:2x4")
    given = ["plan", table, "--check", "--target", "v5e:2x4", "--workers", "8"]
    assert main.main(given) == 0
    assert capsys.readouterr().out.endswith("fits v5e:2x4\n")
    # 5 GB of parameters fit, but not with the gradient and what neighbors send.
    large = ("--rows", "4900000", "--method", "gossip", "--store-bandwidth", "1e12")
    assert main.main([*given, *large]) == 2
    assert "device memory: in a step" in capsys.readouterr().err


@pytest.mark.parametrize("error", [TypeError("ours"), jax.errors.JaxRuntimeError("INVALID: ours")])
def test_only_a_missing_plugin_is_reported_as_one(error, monkeypatch):
    monkeypatch.setattr(targets, "_topology", mock.Mock(side_effect=error))
    monkeypatch.setattr(targets, "find_spec", lambda name: None)
    with pytest.raises(jd.Refused, match=r"pip install 'jaxdist\[aot\]'"):
        targets.devices("h100:8")
    monkeypatch.setattr(targets, "find_spec", lambda name: name)
    with pytest.raises(type(error), match="ours"):
        targets.devices("h100:8")
