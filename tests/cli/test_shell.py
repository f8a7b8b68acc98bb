"""The command line in this process: what it refuses, what it says, what it leaves in a folder."""

import json
import os
import re
import shutil
import subprocess
import sys
import tomllib

import jax
import pytest
import runs
from cases import sample

from jaxdist import checkpoint
from jaxdist.cli import check, main, topology
from jaxdist.processes import folder_lock
from jaxdist.run.record import run_folder
from jaxdist.storage import metric_records


@pytest.fixture
def shell(capsys):
    def run(*arguments):
        code = main.main([str(a) for a in arguments])
        printed = capsys.readouterr()
        return code, printed.out, printed.err

    return run


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """A finished run of the small config, with the usual writers: its config and its folder."""
    folder = tmp_path_factory.mktemp("finished")
    config = runs.small(folder, writers=True)
    assert main.main(["train", config, "--workdir", str(folder / "run")]) == 0
    return config, folder / "run"


@pytest.mark.medium
@pytest.mark.parametrize(
    ("word", "shown"), [("--help", "Train a config"), ("trian", "subcommands: train, launch")]
)
def test_help_and_a_mistyped_command_import_no_jax(word, shown):
    code = (
        "import sys; from jaxdist.cli.main import main\n"
        f"try: main(['{word}'])\n"
        "except SystemExit: pass\n"
        "print('jax' in sys.modules, 'numpy' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert shown in done.stdout + done.stderr
    assert done.stdout.endswith("False False\n")


def test_the_version_is_that_of_the_package(shell):
    project = tomllib.loads((runs.CONFIGS.parent / "pyproject.toml").read_text("utf-8"))["project"]
    assert shell("--version") == (0, f"jaxdist {project['version']}\n", "")


@pytest.mark.parametrize("command", ["train", "check", "inspect", "plan", "launch", "status"])
def test_a_command_without_a_config_shows_its_help(command, capsys):
    with pytest.raises(SystemExit) as ended:
        main.main([command, "--help"])
    assert ended.value.code == 0
    assert f"usage: jaxdist {command}" in capsys.readouterr().out


def test_a_config_shows_its_config_options_and_a_command_without_one_its_own(tmp_path, capsys):
    config = runs.small(tmp_path)
    for arguments, shown in (([config, "--help"], "--spoiled INT"), (["--help"], "--resume")):
        with pytest.raises(SystemExit) as ended:
            main.main(["train", *arguments])
        assert ended.value.code == 0
        assert shown in capsys.readouterr().out


def test_a_command_is_a_function(tmp_path, capsys):
    assert topology.run("ring", size=4, output=tmp_path / "ring.png") is None
    assert "spectral gap" in capsys.readouterr().out
    assert check.run(runs.small(tmp_path), arguments=["--rate", "0.5"]) is None
    assert capsys.readouterr().out.endswith("is valid\n")


BOTH_OPTIONS = ["--workdir=runs/none", "--rate=0.5"]


@pytest.mark.medium
@pytest.mark.parametrize("before", sample([["--rate=0.5"], BOTH_OPTIONS], [BOTH_OPTIONS]))
def test_options_stand_before_a_config_or_after_it(tmp_path, shell, before):
    config = runs.small(tmp_path)
    assert shell("check", *before, config) == shell("check", config, *before)
    assert "0.5" in shell("check", *before, config)[1]


@pytest.mark.medium
@pytest.mark.parametrize("unbuffered", ["", "1"])
@pytest.mark.parametrize("command", sample(["--help", "topology ring"], ["--help"]))
def test_a_closed_output_pipe_is_no_error(tmp_path, command, unbuffered):
    """As after `| head -1`, which closes the pipe while much is still to be written."""
    words = command.split()
    if words[0] != "--help":
        words += ["--workdir", str(tmp_path / "run")]
    process = runs.start(*words, PYTHONUNBUFFERED=unbuffered)
    process.stdout.close()
    process.stdout = None
    code, _, err = runs.ended(process)
    assert code in (141, 0)
    # Where a start takes seconds, it says so.
    assert all(line.endswith("s) ...") for line in err.splitlines())
    assert not (tmp_path / "run" / "errors").exists()


@pytest.mark.medium
def test_a_run_writes_the_documented_files(finished):
    _, folder = finished
    assert sorted(p.name for p in folder.iterdir()) == [
        "checkpoints", "config.py.txt", "events", "experiment.json", "lock", "metrics.jsonl", "model",
        "run.png", "status",
    ]  # fmt: skip
    record = json.loads((folder / "experiment.json").read_text())
    assert record["config"].endswith(">/small.py")
    assert record["keywords"] == {
        "workers": 4, "topology": 4, "steps": 40, "spoiled": 0, "seed": 0, "rate": 0.05, "slow": 0.0,
    }  # fmt: skip
    sources = [file.read_text() for file in (folder / "config.py.txt", folder.parent / "small.py")]
    assert sources == [record["source"]] * 2
    assert record["versions"]["jax"] == jax.__version__
    assert record["devices"] == [d.device_kind for d in jax.devices()]
    lines = runs.lines(folder)
    assert [line["step"] for line in lines] == list(range(1, 41))
    assert lines[-1]["loss"] < lines[0]["loss"] / 10
    assert [line["step"] for line in lines if "test/accuracy" in line] == [10, 20, 30, 40]
    # Each worker sends four float32 numbers to two neighbors a step.
    assert [line["bytes_sent"] for line in lines] == [32 * step for step in range(1, 41)]
    assert checkpoint.steps(folder / "checkpoints") == [35, 40]
    assert (folder / "run.png").read_bytes().startswith(b"\x89PNG")
    assert list((folder / "events").iterdir())


def test_check_counts_the_bytes_of_what_is_trained_alone(tmp_path, shell):
    config = tmp_path / "frozen.py"
    config.write_text(runs.SMALL.replace("loss_fn=loss_fn,", 'loss_fn=loss_fn, frozen=["b"],'))
    _, out, _ = shell("check", config)
    # Three of four float32 numbers, to two neighbors.
    assert re.search(r"bytes sent at step 0 +24 per worker\n", out)


@pytest.mark.slow
def test_simulated_seconds_are_shown_next_to_wall_clock_seconds(tmp_path, shell):
    config = tmp_path / "timed.py"
    clock = "execution=jd.Execution(clock=jd.clock.speeds([1.0, 1.0, 0.5, 1.0]), "
    clock += 'network=jd.network.PRESETS["ethernet_1g"]), algorithm='
    config.write_text(runs.SMALL.replace("algorithm=", clock))
    folder = tmp_path / "run"
    assert shell("train", config, "--steps", 12, "--workdir", folder)[0] == 0
    lines = metric_records.read_metrics(folder)
    # Two seconds a step of the slow worker; the messages are small.
    simulated = [line["simulated_seconds"] for line in lines]
    assert simulated == pytest.approx([2.0 * t for t in range(1, 13)], rel=1e-3)
    assert all(line["seconds"] != line["simulated_seconds"] for line in lines)


@pytest.mark.medium
def test_a_finished_run_reports_it_and_is_evaluated(finished, shell):
    config, folder = finished
    before = (folder / "metrics.jsonl").read_bytes()
    code, out, _ = shell("train", config, "--workdir", folder)
    assert code == 0
    assert "already complete: step 40 of 40" in out
    assert (folder / "metrics.jsonl").read_bytes() == before
    code, again, _ = shell("eval", folder)
    assert code == 0
    rows = [line for line in out.splitlines() if "accuracy" in line or "consensus" in line]
    assert rows
    assert all(row in again for row in rows)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (["--worker", 4], "Unrecognized options: --worker"),
        (["--workers", "four"], "--workers: invalid literal"),
        (["--workers", 0], "--workers 0: expected one or more"),
        (["--steps", 0], "--steps 0 is not a number of steps"),
        (["--topology", 5], "connects 5 workers and the run has 4"),
        (["--resume", "must"], "has no checkpoint"),
        (["--resume", "perhaps"], "invalid choice"),
        (["--workdir", "nothing://bucket/run"], "'nothing'; write a path, or gs://"),
    ],
)
def test_a_mistake_gives_a_one_line_error_and_starts_nothing(tmp_path, shell, change, message):
    code, out, err = shell("train", runs.small(tmp_path), "--workdir", tmp_path / "run", *change)
    assert code == 2, err
    assert message in err
    assert err.count("\n") == 1
    assert "Traceback" not in err + out
    left = {p.name for p in (tmp_path / "run").iterdir()} if (tmp_path / "run").exists() else set()
    assert left == set()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["trian"], "Unrecognized options: trian; Available subcommands: train, "),
        (["train"], "Missing from jaxdist train: CONFIG a config file"),
        (["train", "configs/nothing.py"], "no such config; there are: configs/"),
        (["train", "tests/runs.py"], "defines no experiment"),
        (["eval", "configs"], "is not a run"),
        (["train", "--workdir"], "Missing value for argument '--workdir'"),
        (["doctor", "--now"], "Unrecognized options: --now; jaxdist doctor --help shows"),
        (["doctor", "--wrokdir", "a"], "Perhaps you meant: --workdir FOLDER"),
        (["doctor", "--now" + "/long" * 40], "/long" * 40),
        (["topology", "ring", "--size", "two"], "--size: invalid literal for int"),
        (["launch", "--processes", "two", "--", "train"], "--processes: invalid literal for int"),
        (["topology", "rin"], "did you mean ring"),
        (["topology", "ring", "--size", 0], "at least 1"),
        (["topology", "ring", "--workdir", "README.md"], "README.md: File exists; choose another"),
        (["eval"], "run jaxdist eval WORKDIR"),
        (["eval", "a", "--workdir", "b"], "run jaxdist eval WORKDIR"),
        (["data"], "Missing from jaxdist data: ACTION"),
        (["data", "prepare"], "run jaxdist data prepare digits"),
        (["data", "prepare", "mnits"], "did you mean mnist"),
        (["train", "configs/mnist_mlp.py"], "'jaxdist[prepare]' and jaxdist data prepare mnist"),
        (["check", "configs/mnist_mlp.py"], "'jaxdist[prepare]' and jaxdist data prepare mnist"),
    ],
)
def test_other_invalid_arguments_are_rejected(monkeypatch, tmp_path, shell, arguments, message):
    monkeypatch.chdir(runs.ROOT)
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path))
    code, _, err = shell(*arguments)
    assert (code, err.count("\n")) == (2, 1)
    assert message in err


def test_a_mistake_inside_a_config_keeps_its_traceback(tmp_path, shell):
    config = tmp_path / "broken.py"
    config.write_text("def experiment():\n    raise ValueError('mine')\n")
    code, _, err = shell("train", str(config), "--workdir", str(tmp_path / "run"))
    assert code == 70
    assert f'File "{config}", line 2, in experiment' in err
    assert err.endswith("ValueError: mine\n")
    assert not (tmp_path / "run").exists()  # for there is no run


def test_a_folder_with_another_experiment_stays_as_it_is(finished, shell):
    config, folder = finished
    before = {p: p.read_bytes() for p in folder.rglob("*") if p.is_file()}
    code, _, err = shell("train", config, "--rate", 0.01, "--workdir", folder)
    assert code == 2
    assert "--rate was 0.05 and is 0.01" in err
    code, _, err = shell("train", config, "--resume", "never", "--workdir", folder)
    assert code == 2
    assert "has a checkpoint of step 40" in err
    code, _, err = shell("train", config, "--workdir", folder.parent)
    assert code == 2
    assert "no experiment.json" in err
    assert not (folder.parent / "lock").exists()
    assert {p: p.read_bytes() for p in folder.rglob("*") if p.is_file()} == before


@pytest.mark.slow
def test_eval_and_check_take_the_folder_by_name(finished, shell):
    config, folder = finished
    assert shell("eval", "--workdir", folder) == shell("eval", folder)
    assert shell("check", config, "--workdir", folder)[0] == 0
    code, _, err = shell("check", config, "--rate", 0.01, "--workdir", folder)
    assert code == 2
    assert "--rate was 0.05 and is 0.01" in err


def test_a_folder_that_is_invalid_or_full_is_rejected(tmp_path, monkeypatch, shell):
    config = runs.small(tmp_path)
    code, _, err = shell("train", config, "--workdir", config)
    assert (code, err.count("\n")) == (2, 1)
    assert "File exists; choose another" in err
    full = shutil._ntuple_diskusage(2**20, 2**20 - 100, 100)
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: full)
    code, _, err = shell("train", config, "--workdir", tmp_path / "run")
    assert (code, err.count("\n")) == (2, 1)
    assert "has 100 bytes free, and 3 more checkpoints will need" in err
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
def test_an_existing_checkpoint_needs_no_more_disk_space(tmp_path, monkeypatch, shell):
    config, folder = runs.small(tmp_path), tmp_path / "run"
    assert shell("train", config, "--workdir", folder, "--steps", "21")[0] == 0
    newest = folder / "checkpoints" / "21"
    shutil.rmtree(newest)  # one step is left, and two more will be there
    left = []
    room = lambda folder: shutil._ntuple_diskusage(2**20, 2**20 - left[0], left[0])  # noqa: E731
    monkeypatch.setattr(shutil, "disk_usage", room)
    left.append(100)
    code, _, err = shell("train", config, "--workdir", folder, "--steps", "21")
    assert code == 2
    needed = int(re.search(r"2 more checkpoints will need ([\d,]+)", err)[1].replace(",", ""))
    left[0] = needed
    assert shell("train", config, "--workdir", folder, "--steps", "21")[0] == 0
    left[0] = 0
    code, out, _ = shell("train", config, "--workdir", folder, "--steps", "21")
    assert (code, "already complete" in out) == (0, True)


def test_leftovers_of_a_kill_do_not_block_a_run(tmp_path):
    (tmp_path / "experiment.json.tmp").write_text("{")
    run_folder.read_existing_record(tmp_path)
    (tmp_path / "mine.tmp").write_text("")
    with pytest.raises(ValueError, match=r"has mine\.tmp"):
        run_folder.read_existing_record(tmp_path)


def test_a_folder_that_is_in_use_names_its_user(tmp_path, shell):
    with folder_lock.lock_folder(tmp_path / "run"):
        code, _, err = shell("train", runs.small(tmp_path), "--workdir", tmp_path / "run")
    assert code == 2
    assert "is being written to by process" in err


@pytest.mark.medium
def test_columns_that_were_not_scaled_are_named(tmp_path, shell):
    config = tmp_path / "incomes.py"
    raw = "(draw.normal(size=(64, 3)) * [1.0, 5e4, 1.0])"
    config.write_text(runs.SMALL.replace("draw.normal(size=(64, 3))", raw))
    code, out, _ = shell("check", config)
    assert code == 0
    assert re.search(
        r"large values +x\[1\] to .*e\+0., y to .*write \(x - x.mean\(0\)\) / x.std", out
    )
    assert "large values" not in shell("check", runs.small(tmp_path))[1]


@pytest.mark.medium
@pytest.mark.parametrize("spoiled", [12, 40])
def test_a_value_that_is_not_finite_stops_the_run_and_corrupts_nothing(tmp_path, shell, spoiled):
    arguments = ["train", runs.small(tmp_path), "--spoiled", spoiled, "--workdir", tmp_path / "run"]
    code, _, err = shell(*arguments)
    assert code == 1
    assert f"step {spoiled}: worker 2 has a value that is not finite in its loss" in err
    assert checkpoint.steps(tmp_path / "run" / "checkpoints")[-1] == (spoiled - 1) // 7 * 7
    assert runs.lines(tmp_path / "run")[-1]["step"] == spoiled - 1


@pytest.mark.medium
def test_a_learning_rate_that_explodes_is_named_before_its_state_is_saved(tmp_path, shell):
    code, _, err = shell(
        "train", runs.small(tmp_path), "--rate", 1e30, "--workdir", tmp_path / "run"
    )
    assert code == 1
    assert "is not finite" in err
    assert checkpoint.steps(tmp_path / "run" / "checkpoints") == []


def test_check_shows_what_would_run_and_writes_nothing(tmp_path, shell):
    code, out, _ = shell("check", runs.small(tmp_path), "--rate", 0.5)
    assert code == 0
    assert "0.5" in out
    assert "float32[4, 4, 3]" in out
    assert out.endswith("is valid\n")
    assert [p.name for p in tmp_path.iterdir() if p.suffix] == ["small.py"]


def test_doctor_names_what_a_run_would_find(finished, shell, monkeypatch, tmp_path):
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path))
    monkeypatch.setenv("JAXDIST_OFFLINE", "1")
    code, out, _ = shell("doctor", "--workdir", finished[1])
    assert code == 0
    assert jax.__version__ in out
    assert f"{jax.device_count()} x" in out
    for words in ("can listen on loopback", "GiB in", "not tried", "none prepared"):
        assert words in out
    assert f"{finished[1]} is a run of {finished[0]}" in out
    before = sorted(tmp_path.iterdir())
    code, out, _ = shell("doctor", "--workdir", tmp_path / "not" / "there")
    assert (code, sorted(tmp_path.iterdir())) == (0, before)
    assert f"GiB in {tmp_path}" in out


@pytest.mark.medium
@pytest.mark.parametrize("platform", ["tpu", pytest.param("cuda", marks=pytest.mark.slow)])
def test_a_backend_that_is_not_there_gives_a_one_line_error(platform):
    code = "import sys; from jaxdist.cli.main import main; sys.exit(main())"
    config = str(runs.CONFIGS / "digits_gossip.py")
    done = subprocess.run(
        [sys.executable, "-c", code, "check", config],
        env={**os.environ, "JAX_PLATFORMS": platform},
        capture_output=True,
        text=True,
        check=False,
    )
    lines = [line for line in done.stderr.splitlines() if line.startswith("jaxdist: ")]
    assert done.returncode == 2, done.stderr
    assert len(lines) == 1
    assert {"tpu": "Unable to initialize backend 'tpu'", "cuda": "JAX_PLATFORMS=cuda: there is no"}[
        platform
    ] in lines[0]
    assert "Traceback" not in done.stderr


@pytest.mark.medium
def test_data_is_prepared_and_listed(shell, tmp_path):
    code, out, _ = shell("data", "prepare", "digits", "--workdir", tmp_path)
    assert code == 0
    assert f"tfds:digits:1.0.0 in {tmp_path}" in out
    code, out, _ = shell("data", "list", "--data-dir", tmp_path)
    assert (code, out) == (0, f"tfds:digits:1.0.0 in {tmp_path}\n")


@pytest.mark.slow
@pytest.mark.essential
def test_compare_shows_runs_side_by_side(finished, tmp_path, shell):
    config, folder = finished
    other, picture = tmp_path / "other", tmp_path / "both.png"
    assert shell("train", config, "--rate", 0.01, "--steps", 20, "--workdir", other)[0] == 0
    code, out, err = shell("compare", folder, other, "--output", picture)
    assert code == 0, err
    head, first, second, _, _ = out.splitlines()
    assert head.split()[:3] == ["run", "step", "loss"]
    assert first.split()[:2] == [str(folder), "40"]
    assert second.split()[:2] == [str(other), "20"]
    assert first.split()[-2] == f"{32 * 40:,}"
    assert picture.read_bytes().startswith(b"\x89PNG")
    assert "needs two different runs" in shell("compare", folder)[2]
    assert "is not a run" in shell("compare", folder, tmp_path / "none")[2]
