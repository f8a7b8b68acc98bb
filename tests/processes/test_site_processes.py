"""Jobs of their own processes and devices train one model, through a bucket: killed, stopped, and resumed."""

import os
import signal
import threading
from pathlib import Path

import jax
import numpy as np
import pytest
import runs
from stand_ins import object_stores

import jaxdist as jd
from jaxdist.sites import sealing
from jaxdist.sites.folder import rounds
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.storage import paths

pytestmark = [pytest.mark.processes, pytest.mark.slow]
CONFIG = str(runs.CONFIGS / "digits_joint.py")
SHORT = ("--steps", "60", "--period", "10", "--deadline-seconds", "300")

PLANE = """jd.tasks.Task(
            init=lambda key: {"w": np.zeros((3, 4), np.float32), "b": np.zeros(4, np.float32)},
            loss_fn=lambda p, x, key: (((x[:, :3] @ p["w"] + p["b"] - x) ** 2).mean(), {}),
            stream=jd.data.Stream(
                np.random.default_rng(seed).normal(size=(512, 4)).astype(np.float32),
                jd.data.split.iid(512, workers, seed=seed),
                batch_size=batch_size,
                seed=seed,
            ),
        )"""


@pytest.fixture
def config(tmp_path):
    """The config of the digits with a linear model, which halves the time of each process."""
    text, digits = (
        Path(CONFIG).read_text(),
        "jd.tasks.digits(workers, batch_size=batch_size, seed=seed)",
    )
    assert digits in text
    file = tmp_path / "plane.py"
    file.write_text(
        text.replace(digits, PLANE).replace("import optax", "import numpy as np, optax")
    )
    return str(file)


def parameters(folder):
    return jax.tree.leaves(jd.load_model(folder).params)


def assert_same_model(*folders):
    first, *others = map(parameters, folders)
    for other in others:
        for x, y in zip(first, other, strict=True):
            np.testing.assert_allclose(x, y, atol=1e-5)


def test_sites_with_other_devices_meet_in_a_bucket_and_one_is_killed(config, tmp_path):
    streaming = (*SHORT, "--delay", "7")
    alone = runs.start("train", config, *streaming, "--sites", "1", "--workdir", str(tmp_path / "alone"),
                       "--folder", str(tmp_path / "joint"))  # fmt: skip
    assert runs.ended(alone)[0] == 0
    with object_stores.serving("s3") as environment:
        url = object_stores.fresh("s3")
        root, options = paths.folder(url), (*streaming, "--route", "exchange", "--folder", url)
        environment |= {sealing.VARIABLE: sealing.new_key()}

        def second():
            given = ("--site", "1", "--workdir", str(tmp_path / "1"))
            return runs.start(
                "train", config, *options, *given, JAX_NUM_CPU_DEVICES="4", **environment
            )

        first = runs.launch(
            config, tmp_path / "0", *options, "--site", "0", restarts=3, **environment
        )
        killed = second()
        runs.until(
            lambda: (
                max(rounds.list_decided(Shared(root)), default=0) >= 3 or killed.poll() is not None
            )
        )
        killed.kill()
        killed.communicate()
        for process in (second(), first):
            code, _, err = runs.ended(process)
            assert code == 0, err
    assert_same_model(tmp_path / "alone", tmp_path / "0", tmp_path / "1")
    last = runs.lines(tmp_path / "1")[-1]
    assert (last["step"], last["outer_jobs"]) == (60, 2)


def test_a_site_that_is_stopped_while_it_waits_takes_the_outer_step_when_it_is_resumed(
    config, tmp_path
):
    options = (*SHORT, "--folder", str(tmp_path / "joint"))

    def start(job, folder=None):
        folder = folder or tmp_path / str(job)
        return runs.start("train", config, *options, "--site", str(job), "--workdir", str(folder))

    def is_waiting():
        return any((x["phase"], x["step"]) == ("outer", 10) for x in runs.statuses(tmp_path / "0"))

    waiting = start(0)
    runs.until(is_waiting, job=waiting)
    code, _, err = runs.ended(start(0, tmp_path / "other"))
    assert code == 2
    assert "site 0 of 2 cannot begin" in err
    assert not (tmp_path / "other").exists()
    os.kill(waiting.pid, signal.SIGTERM)
    _, out, err = runs.ended(waiting)
    assert "saved step 10; to resume: jaxdist train" in out, err
    for process in [start(0), start(1)]:
        code, out, err = runs.ended(process)
        assert code == 0, err
    assert_same_model(tmp_path / "0", tmp_path / "1")
    assert [line["step"] for line in runs.lines(tmp_path / "0")] == [*range(1, 61)]


@pytest.mark.essential
@pytest.mark.parametrize("method", ["PUT", "GET"])
def test_the_processes_of_a_site_save_during_a_slow_transfer(config, tmp_path, method):
    is_hanging = threading.Event()
    is_released = threading.Event()
    slow_files = f"/messages/{int(method == 'GET')}/arrays/2/"

    def hang(request):
        is_slow = request["REQUEST_METHOD"] == method and slow_files in request["PATH_INFO"]
        if is_slow and "Credential=slow" in request["HTTP_AUTHORIZATION"]:
            is_hanging.set()
            is_released.wait(120)

    def start(site):
        options = (*SHORT, "--unencrypted", "--folder", url, "--site", str(site))
        if site:
            workdir = str(tmp_path / "1")
            return runs.start("train", config, *options, "--workdir", workdir, **environment)
        slow_environment = environment | {"AWS_ACCESS_KEY_ID": "slow"}
        return runs.launch(config, tmp_path / "0", *options, **slow_environment)

    traffic = object_stores.Traffic()
    traffic.fault = hang
    with object_stores.serving("s3", traffic) as environment:
        url = object_stores.fresh("s3")
        slow, other = start(0), start(1)
        try:
            runs.until(is_hanging.is_set, job=slow)
            slow.terminate()
            runs.ended(slow, seconds=60)
        finally:
            is_released.set()
        assert jd.checkpoint.steps(tmp_path / "0/checkpoints") == [20]

        for process in (start(0), other):
            code, _, err = runs.ended(process)
            assert code == 0, err
    assert_same_model(tmp_path / "0", tmp_path / "1")


def test_the_processes_of_a_site_end_a_timed_round_at_the_same_step(tmp_path):
    options = (
        "--steps",
        "600",
        "--folder",
        str(tmp_path / "joint"),
        "--round-seconds",
        "0.3",
        "--sparse",
    )
    jobs = [
        runs.launch(CONFIG, tmp_path / "0", *options, "--site", "0"),
        runs.start("train", CONFIG, *options, "--site", "1", "--workdir", str(tmp_path / "1")),
    ]
    for process in jobs:
        code, _, err = runs.ended(process)
        assert code == 0, err
    assert_same_model(tmp_path / "0", tmp_path / "1")
    for job in "01":
        lines = runs.lines(tmp_path / job)
        assert sum("outer_local_steps" in line for line in lines) > 1
        assert lines[-1]["step"] == 600
        assert lines[-1]["test/accuracy"] > 0.8
