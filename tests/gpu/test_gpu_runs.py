"""Whole runs on one GPU: a kill and a resume, an export, and two sites in two processes."""

import json
import signal
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import runs
from one_gpu import (
    ON_DEMAND,
    flatten,
    is_rehearsal,
    make_environment,
    make_text_task,
    measure_error,
)

import jaxdist as jd

pytestmark = [pytest.mark.gpu, pytest.mark.slow, pytest.mark.processes]
# The command line, which then prints how much memory the process has taken of its GPU.
JAXDIST_AND_MEMORY = """
import json, sys
from jaxdist.cli.main import main
code = main()
import jax
print(json.dumps(jax.devices()[0].memory_stats()))
sys.exit(code)
"""


def wait_for_output(process, *, code=0):
    actual_code, output, errors = runs.ended(process, seconds=280)
    assert actual_code == code, output + errors
    return output


def assert_same_device(folder):
    """The run has not fallen back to the CPU."""
    devices = json.loads((folder / "experiment.json").read_text())["devices"]
    assert set(devices) == {jax.devices()[0].device_kind}


@pytest.mark.parametrize(
    "command",
    [
        pytest.param("configs/digits_diloco.py --period 5", id="MLP"),
        pytest.param("configs/language_model.py --bfloat16 --test-windows 4", id="Llama"),
    ],
)
def test_a_killed_run_resumes_to_the_same_bits(command, tmp_path):
    if is_rehearsal() and "language_model" in command:
        command += " --layers 1 --width 64 --context 16 --inner adamw"  # A CPU would need minutes.

    def start(name, *options, **more):
        if not is_rehearsal():
            more["XLA_FLAGS"] = "--xla_gpu_deterministic_ops=true"
        options += "--steps", "32", "--save-every", "8", "--workdir", str(tmp_path / name)
        environment = make_environment(**ON_DEMAND, **more)
        return runs.start("train", *command.split(), *options, **environment)

    whole = start("whole")
    killed = start("killed", JAXDIST_TEST_FAULTS="1", JAXDIST_FAULT_PLAN="kill:0@save=24")
    wait_for_output(killed, code=-signal.SIGKILL)
    wait_for_output(start("killed", "--resume", "must"))
    wait_for_output(whole)

    assert_same_device(tmp_path / "killed")
    assert runs.recorded(tmp_path / "killed") == runs.recorded(tmp_path / "whole")
    resumed, expected = (jd.load_model(tmp_path / name).params for name in ("killed", "whole"))
    np.testing.assert_array_equal(flatten(resumed), flatten(expected))


def test_an_export_gives_the_outputs_of_the_model(tmp_path, standard_promotion):
    task = make_text_task(jnp.bfloat16)
    experiment = jd.Experiment(
        algorithm=jd.all_reduce(optax.adamw(1e-2)), task=task, steps=8, workers=2, writers=()
    )
    outcome = jd.train(experiment, tmp_path / "run", verbose=False)
    arguments = str(tmp_path / "run"), "--to", str(tmp_path / "exported")
    wait_for_output(runs.start("export", *arguments, **make_environment(**ON_DEMAND)))

    tokens = np.random.default_rng(0).integers(256, size=(3, *task.example.shape[1:]))
    tokens = tokens.astype(task.example.dtype)
    outputs = jd.load_model(tmp_path / "exported").predict(tokens)

    assert {device.platform for device in outputs.devices()} == {jax.default_backend()}
    expected = jax.jit(task.predict)(jax.device_get(outcome.model), tokens)
    assert measure_error(outputs, expected) < 0.02


def test_two_sites_share_the_gpu_and_end_with_one_model(tmp_path):
    """The commands are those at the top of the config, and nothing tells JAX how much memory to take."""
    config = str(runs.CONFIGS / "digits_joint.py")
    sites = [
        subprocess.Popen(
            [sys.executable, "-c", JAXDIST_AND_MEMORY, "train", config, *options.split()],
            cwd=tmp_path,
            env=runs.environment(**make_environment()),
            process_group=0,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for options in ("--site 0 --workdir runs/site0", "--site 1 --workdir runs/site1")
    ]
    runs.STARTED.extend(sites)
    outputs = [wait_for_output(site) for site in sites]

    folders = [tmp_path / "runs" / name for name in ("site0", "site1")]
    for folder, output in zip(folders, outputs, strict=True):
        assert_same_device(folder)
        assert runs.lines(folder)[-1]["test/accuracy"] > 0.93
        if not is_rehearsal():
            memory = json.loads(output.splitlines()[-1])
            assert memory["pool_bytes"] < memory["bytes_limit"] / 4
    first, second = (flatten(jd.load_model(folder).params) for folder in folders)
    np.testing.assert_array_equal(first, second)
