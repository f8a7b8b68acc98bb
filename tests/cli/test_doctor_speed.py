"""`jaxdist doctor --speed` compares programs that compute the same, and `--report` can be published."""

import getpass
import os
import socket

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import runs

import jaxdist as jd
from jaxdist.cli import doctor_speed, doctor_train, main
from jaxdist.execution import compiler_options
from jaxdist.testing.speed import baselines, workloads
from jaxdist.utils import host_memory, source_commit


def report_of(checks, monkeypatch, tmp_path, *options):
    """The exit code and the report of a doctor that has only these checks."""
    monkeypatch.setattr(doctor_train, "list_checks", lambda parent: checks.items())
    code = main.main(["doctor", "--train", "--report", str(tmp_path / "report.md"), *options])
    return code, (tmp_path / "report.md").read_text()


def raising(error):
    def check():
        raise error

    return check


def test_a_report_has_every_check_and_nothing_private(monkeypatch, tmp_path):
    monkeypatch.setattr(socket, "gethostname", lambda: "zq-host.zq")
    monkeypatch.setattr(getpass, "getuser", lambda: "zqada")
    monkeypatch.setenv("LIBTPU_INIT_ARGS", "--dump_to=/zq/dump --fast=true")
    monkeypatch.setenv("MY_TOKEN", "zqsecret")
    message = (
        "zqada on zq-host.zq | gs://zq/x, '/my zq/my zq.npy', zq@zq.org, zq-peer:8476, zq.zq.internal, "
        f"10.77.77.77, [fd00::7777]:80, zqsecret, {tmp_path}/two zq/run"
    )
    checks = {"first": raising(OSError(message)), "second": lambda: "ok: 3 GB/s"}
    code, text = report_of(checks, monkeypatch, tmp_path, "--checkpoints", f"{tmp_path}/two zq")

    assert code == 1
    assert "Result: FAILED: first." in text
    assert "| first | FAILED: OSError: [removed] on [removed] \\| " in text
    assert "| second | ok: 3 GB/s |" in text
    assert "| --dump_to=[removed] --fast=true |" in text
    for private in ("zq", "77.77", "fd00", tmp_path.name, os.getcwd(), "tensorflow_datasets"):
        assert private not in text


def test_a_report_names_the_commit_and_the_memory_of_the_job(monkeypatch, tmp_path):
    monkeypatch.setattr(source_commit, "find_commit", lambda: "0123456789ab-dirty")
    monkeypatch.setattr(host_memory, "available_bytes", lambda: 3 << 29)
    _, text = report_of({}, monkeypatch, tmp_path)
    assert "| commit | 0123456789ab-dirty |" in text
    assert " GiB, of which 1.5 GiB are free for this job |" in text


def test_a_loss_in_float16_has_its_value_and_a_scaled_gradient(standard_promotion):
    def differentiate(dtype):
        workload = workloads.make_convnet((8,), side=4, batch_size=4, dtype=dtype)
        step = jax.jit(jax.value_and_grad(workload.loss_fn))
        loss, gradient = step(workload.params, workload.make_examples((4,)))
        return loss, gradient["head"]

    loss, gradient = differentiate(jnp.float16)
    exact_loss, exact_gradient = differentiate(jnp.float32)
    np.testing.assert_allclose(loss, exact_loss, rtol=1e-3)
    np.testing.assert_allclose(gradient / 1024, exact_gradient, atol=1e-3)


def test_an_unfinished_report_has_the_earlier_results_and_the_driver(monkeypatch, tmp_path):
    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\necho 580.82.07, T4; echo 580.82.07, T4")
    (tmp_path / "nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    checks = {"first": lambda: "ok", "second": raising(KeyboardInterrupt())}
    _, text = report_of(checks, monkeypatch, tmp_path)
    assert 'ended during the check "second"' in text
    assert "| first | ok |" in text
    assert "| NVIDIA driver | 580.82.07, T4 |" in text


def test_a_report_that_cannot_be_written_is_rejected_before_any_check(tmp_path, capsys):
    assert main.main(["doctor", "--speed", "--report", str(tmp_path)]) == 2
    out, err = capsys.readouterr()
    assert not out
    assert "Is a directory; choose another file" in err


@pytest.fixture
def checks(monkeypatch, standard_promotion):
    """The measurements by their names, all with a tiny network."""
    tiny = workloads.make_convnet((64,), side=4, batch_size=4, dtype=jnp.float32)
    monkeypatch.setattr(doctor_speed, "_make_transformer", lambda: tiny)
    return dict(doctor_speed.list_checks())


@pytest.mark.medium
def test_a_step_that_learns_something_else_fails(checks, monkeypatch):
    monkeypatch.setattr(baselines, "all_reduce", lambda inner: jd.all_reduce(optax.adamw(1.5e-4)))
    with pytest.raises(ArithmeticError, match="with jaxdist, but .* with hand-written JAX"):
        checks["GPT, all_reduce"]()


@pytest.mark.slow
def test_the_compiler_options_are_switched_on_and_off(checks, monkeypatch):
    assert checks["options, all_reduce"]().startswith("not measured")
    default = {"xla_cpu_enable_fast_min_max": False}
    choose = compiler_options.choose_options
    chosen = []
    monkeypatch.setattr(compiler_options, "list_defaults", lambda *_: (default,))
    monkeypatch.setattr(
        compiler_options, "choose_options", lambda *x: chosen.append(choose(*x)) or chosen[-1]
    )
    assert "times the speed of XLA's default options" in checks["options, all_reduce"]()
    assert chosen[1:] == [default, {}]


@pytest.mark.slow
@pytest.mark.processes
def test_two_processes_measure_everything_and_hear_of_each_others_failures(tmp_path):
    program = f"""
import os
from jaxdist.cli import doctor_input, doctor_speed, main
number = int(os.environ["JAX_PROCESS_ID"])
doctor_speed.CPU_GPT = doctor_speed.CPU_GPT.clone(layers=1, width=16, context=8)
doctor_speed.ROUNDS = 1
doctor_input.SECONDS = 0
doctor_input.LARGE_BATCH = 8
if number:
    doctor_speed._describe_peak_memory = lambda: "FAILED: only here"
assert main.main(["doctor", "--speed", "--report", f"{tmp_path}/{{number}}.md"]) == 1
"""
    runs.together(program, seconds=400)  # Each process compiles ten training steps.
    text = (tmp_path / "0.md").read_text()
    assert "Result: FAILED: peak memory." in text
    assert text.count("times the speed of hand-written JAX") == 5
    assert "images/s reach the devices" in text
    assert (tmp_path / "1.md").read_text() == text
