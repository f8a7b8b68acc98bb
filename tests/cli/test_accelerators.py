"""Commands leave the chips to trainings, start no compilers for absent ones, and shorten JAX's errors."""

import os
import re
import subprocess
import sys

import pytest
import runs

from jaxdist.cli import accelerators
from jaxdist.cli.main import main


@pytest.mark.slow
def test_a_plugin_of_jax_that_cannot_start_gives_a_one_line_error(tmp_path):
    plugin = tmp_path / "jax_plugins" / "broken" / "__init__.py"
    plugin.parent.mkdir(parents=True)
    plugin.write_text("def initialize():\n    raise RuntimeError('no 100% GPU\\nhere')\n")
    folders = f"{runs.ROOT}{os.pathsep}{tmp_path}"
    code, _, err = runs.ended(runs.start("check", runs.small(tmp_path), PYTHONPATH=folders))
    assert code == 0
    (line,) = err.splitlines()
    assert line.endswith("calling jax_plugins.broken.initialize(): no 100% GPU here")


@pytest.mark.parametrize(
    ("plugin", "chip", "platforms"),
    [
        ("xla_cuda13", "", "cpu"),  # the extra aot on a laptop
        ("xla_cuda13", "nvidiactl", None),
        ("metal", "", None),
    ],
)
def test_compilers_for_chips_that_are_not_here_are_not_started(
    plugin, chip, platforms, tmp_path, monkeypatch
):
    """They write pages of errors, libtpu from C++, where no filter reaches them."""
    (tmp_path / "jax_plugins" / plugin).mkdir(parents=True)
    (tmp_path / "jax_plugins" / plugin / "__init__.py").touch()
    (tmp_path / chip).touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(accelerators, "GPUS", (f"{tmp_path}/nvidia*",))
    monkeypatch.setattr(accelerators, "TPUS", ())
    monkeypatch.delenv("JAX_PLATFORMS")
    accelerators.use_cpu_without_chips()
    assert os.environ.get("JAX_PLATFORMS") == platforms


@pytest.fixture
def host(tmp_path, monkeypatch):
    """A host whose device files are in a folder, and whose user has set JAX_PLATFORMS for trainings."""
    (tmp_path / "libtpu.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(accelerators, "GPUS", (f"{tmp_path}/nvidia*",))
    monkeypatch.setattr(accelerators, "TPUS", (f"{tmp_path}/accel*",))
    monkeypatch.setattr(accelerators, "GPU_COMPUTE_FILES", (f"{tmp_path}/nvidia-uvm",))
    monkeypatch.setenv("JAX_PLATFORMS", "chips,cpu")
    return tmp_path


@pytest.mark.parametrize(
    "command",
    [
        "export missing --to out",
        "eval missing",
        "predict missing rows.csv",
        "compare missing other",
        "status missing",
        "check missing.py",
        "inspect missing.py",
        "advise missing.py",
        "topology ring",
        "doctor",
    ],
)
def test_a_command_that_only_reads_leaves_a_tpu_alone(host, command, monkeypatch):
    (host / "accel0").touch()
    monkeypatch.chdir(host)
    main(command.split())
    assert os.environ["JAX_PLATFORMS"] == "cpu"


@pytest.mark.parametrize("command", ["train missing.py", "eval missing --use-accelerators"])
def test_a_training_keeps_the_tpu_and_so_does_a_command_that_is_told_to(host, command, monkeypatch):
    (host / "accel0").touch()
    monkeypatch.chdir(host)
    main(command.split())
    assert os.environ["JAX_PLATFORMS"] == "chips,cpu"


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_an_evaluation_uses_a_gpu_unless_another_process_computes_on_it(host, capsys):
    (host / "nvidia-uvm").touch()
    assert not accelerators.choose_devices(use_accelerators=False)
    assert os.environ["JAX_PLATFORMS"] == "chips,cpu"

    with (host / "nvidia-uvm").open() as device:
        training = subprocess.Popen(["sleep", "60"], stdin=device)
    runs.STARTED.append(training)
    assert accelerators.choose_devices(use_accelerators=False)
    assert os.environ["JAX_PLATFORMS"] == "cpu"
    assert f"because process {training.pid} uses a GPU" in capsys.readouterr().err


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_a_command_that_joins_a_training_on_its_gpu_reserves_no_memory(host, monkeypatch):
    monkeypatch.setenv("XLA_PYTHON_CLIENT_PREALLOCATE", "")
    (host / "nvidia-uvm").touch()
    accelerators.choose_devices(use_accelerators=True)
    assert os.environ["XLA_PYTHON_CLIENT_PREALLOCATE"] == ""

    with (host / "nvidia-uvm").open() as device:
        runs.STARTED.append(subprocess.Popen(["sleep", "60"], stdin=device))
    accelerators.choose_devices(use_accelerators=True)
    assert os.environ["XLA_PYTHON_CLIENT_PREALLOCATE"] == "false"


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.processes
def test_a_sharded_run_is_evaluated_and_checked_on_fewer_devices(host, capsys, monkeypatch):
    config = host / "sharded.py"
    sharded = 'execution=jd.Execution(model_axes=(("fsdp", 4),)), evaluate_every'
    config.write_text(runs.SMALL.replace("evaluate_every", sharded))
    folder = str(host / "run")
    assert main(["train", str(config), "--workdir", folder, "--steps", "10"]) == 0
    (accuracy,) = re.findall(r"(?m)^test accuracy .*", capsys.readouterr().out)

    code, out, err = runs.ended(runs.start("eval", folder, JAX_NUM_CPU_DEVICES="3"))
    assert code == 0, err
    assert accuracy in out
    config.write_text(config.read_text().replace('"fsdp", 4', '"fsdp", 16'))
    (host / "accel0").touch()
    assert main(["check", str(config)]) == 0
