"""SLURM runs the batch script that `jaxdist launch --on slurm` prints, on two nodes."""

import json
import os
import shutil
import subprocess
import sys

import pytest
import runs
import slurm_cluster

MISSING = [name for name in slurm_cluster.PROGRAMS if not shutil.which(name)]
pytestmark = [
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root"),
    pytest.mark.skipif(
        bool(MISSING),
        reason=f"{', '.join(MISSING)} missing: apt-get install slurmd slurmctld munge iproute2",
    ),
]
# The disk of the second process is full at step 9.
FULL = """
            import errno, jax

            if step == 9 and jax.process_index() == 1:
                raise OSError(errno.ENOSPC, "No space left on device")
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with slurm_cluster.started(tmp_path_factory.mktemp("slurm")) as nodes:
        yield nodes


def submit(cluster, name, *arguments, options=(), launch=()):
    """Submits the script for a run of a config; returns the number of the job and the run's folder."""
    folder = cluster.folder / name
    command = ["train", str(cluster.folder / f"{name}.py"), "--workdir", str(folder), *arguments]
    return submit_command(cluster, name, command, options=options, launch=launch), folder


def submit_command(cluster, name, command, *, options=(), launch=()):
    """Submits the script for any command; returns the number of the job."""
    words = ["launch", "--on", "slurm", "--dry-run", *launch, "--", *command]
    printed = subprocess.run(
        [sys.executable, "-m", "jaxdist", *words],
        cwd=runs.ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    (cluster.folder / f"{name}.sh").write_text(printed.stdout)
    return cluster.run("sbatch", "--parsable", *options, f"{name}.sh").strip()


def ended(cluster, number, *, seconds=120):
    """How a job ended, by SLURM's names, and what it printed."""

    def left():
        words = cluster.run("scontrol", "--oneliner", "show", "job", number).split()
        job = dict(word.split("=", 1) for word in words if "=" in word)
        return job if job["JobState"] in ("COMPLETED", "FAILED", "TIMEOUT", "CANCELLED") else None

    job = runs.until(left, seconds=seconds)
    return job, (cluster.folder / f"slurm-{number}.out").read_text()


def test_a_job_is_requeued_when_a_process_is_killed_and_gives_bit_identical_results(cluster):
    for name in ("killed", "calm"):
        (cluster.folder / f"{name}.py").write_text(runs.SMALL)
    number, folder = submit(cluster, "killed", "--slow", "0.1")
    runs.until(lambda: len(runs.lines(folder)) >= 20, seconds=150)
    pid = json.loads((folder / "status" / "1.json").read_text())["pid"]
    cluster.run("kill", "-KILL", str(pid), node="node1")
    job, out = ended(cluster, number)
    assert (job["JobState"], job["Restarts"]) == ("COMPLETED", "1"), out
    assert "resuming: step" in out
    assert "4 workers on 2 x cpu" in out

    number, calm = submit(cluster, "calm")
    job, out = ended(cluster, number)
    assert (job["JobState"], job["Restarts"]) == ("COMPLETED", "0"), out
    assert runs.recorded(folder) == runs.recorded(calm)


def test_an_elastic_job_continues_with_the_node_that_is_left(cluster):
    (cluster.folder / "elastic.py").write_text(runs.REPRODUCIBLE)
    given = ("--steps", "600", "--slow", "0.1")
    number, folder = submit(cluster, "elastic", *given, launch=("--min", "1", "--max", "2"))
    runs.stepping(folder, 2)
    node = ("scontrol", "update", "NodeName=node1")
    cluster.run(*node, "State=DOWN", "Reason=lost")
    try:
        runs.stepping(folder, 1)
        job, out = ended(cluster, number)
    finally:
        cluster.run(*node, "State=RESUME")
    assert (job["JobState"], job["Restarts"]) == ("COMPLETED", "0"), out
    assert "with 1 of 2 processes" in out
    starts = [event["processes"] for event in runs.events(folder) if event["event"] == "start"]
    assert starts == [2, 1], "nothing but the loss interrupts it"
    assert runs.lines(folder)[-1]["step"] == 600


def test_a_job_saves_before_its_time_limit_and_resumes_after_it(cluster):
    (cluster.folder / "limited.py").write_text(runs.SMALL)
    # SLURM sends the signal, 120 s before the end, up to a minute early.
    given = ("--steps", "300", "--slow", "0.2")
    options = ["--time=3", "--signal=USR1@120"]
    number, folder = submit(cluster, "limited", *given, options=options)
    output = cluster.folder / f"slurm-{number}.out"
    runs.until(lambda: output.exists() and "saved step" in output.read_text(), seconds=100)
    saved = int(output.read_text().split("saved step ")[1].split(";")[0])
    runs.until(lambda: "Restarts=1" in cluster.run("scontrol", "show", "job", number))
    cluster.run("scontrol", "update", f"JobId={number}", "TimeLimit=30")
    job, out = ended(cluster, number)
    assert (job["JobState"], job["Restarts"]) == ("COMPLETED", "1"), out
    assert f"resuming: step {saved} of 300" in out
    assert [line["step"] for line in runs.lines(folder)] == list(range(1, 301))


def test_a_job_with_a_full_disk_is_not_requeued(cluster):
    config = runs.SMALL.replace("            time.sleep(slow)\n", FULL)
    (cluster.folder / "full.py").write_text(config)
    number, _ = submit(cluster, "full")
    job, out = ended(cluster, number)
    assert "step 9 is saved" in out
    # The first process holds back its own error for longer than this cluster's KillWait.
    assert "task 0: Killed" in out, "srun returns the highest code"
    assert job["ExitCode"] == "74:0", out
    assert job["Restarts"] == "0"


SCRIPT = """
import jax, numpy as np, optax
import jaxdist as jd

jd.processes.initialize()
loss = lambda params, batch, key: (((params - batch) ** 2).mean(), {})
trainer = jd.execute(jd.all_reduce(optax.sgd(0.5)), loss, workers=2)
rows = np.full((1, 1), jax.process_index() + 1, np.float32)
state, _ = trainer.step(trainer.init(np.float32(0)), rows)
print(f"model {float(trainer.readout(state)):.3f}")
"""


@pytest.mark.parametrize(
    ("launch", "cores"), [((), "4"), (("--cpus-per-task", "1", "--mem", "900M"), "2")]
)
def test_a_script_trains_one_model_with_what_its_job_asks_for(cluster, launch, cores):
    (cluster.folder / "my.py").write_text(SCRIPT)
    launch = (*launch, "--time", "1:30:00", "--partition", "all")
    job, out = ended(
        cluster, submit_command(cluster, "my", [sys.executable, "my.py"], launch=launch)
    )
    assert (job["JobState"], job["NumCPUs"], job["TimeLimit"]) == (
        "COMPLETED",
        cores,
        "01:30:00",
    ), out
    assert out.count("model 1.500") == 2
