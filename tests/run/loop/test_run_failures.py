"""How runs end when their disk, their numbers or their memory do: one line, an exit code, nothing spoiled."""

import os
import signal
import subprocess
import tomllib

import jax
import pytest
import runs
from cases import sample

import jaxdist
from jaxdist import checkpoint
from jaxdist.cli import main
from jaxdist.errors import NoRoom
from jaxdist.processes.lifecycle import watchdog
from jaxdist.run import experiment
from jaxdist.run.config import config_file
from jaxdist.storage import paths

# Something happens when a batch is asked for.
HOOK = runs.SMALL.replace(
    "            time.sleep(slow)\n", "            time.sleep(slow)\n            hook(step)\n"
)
NEEDS_ROOT = pytest.mark.skipif(os.geteuid() != 0, reason="mounts a small disk: needs root")


@pytest.fixture
def shell(capfd):
    def run(*arguments):
        code = main.main([str(a) for a in arguments])
        printed = capfd.readouterr()
        lines = [line for line in printed.err.splitlines() if line.startswith("jaxdist: ")]
        assert "Traceback" not in printed.err + printed.out
        return code, printed.out, lines

    return run


def hooked(folder, body, text=HOOK):
    """A config whose batch runs `body` with `step` first."""
    file = folder / "hooked.py"
    lines = "".join(f"    {line}\n" for line in body.splitlines())
    file.write_text(
        text.replace("def experiment(", f"def hook(step):\n{lines}\n\ndef experiment(", 1)
    )
    return file


@pytest.fixture
def disk(tmp_path):
    """A disk of 2 MiB of its own."""
    place = tmp_path / "disk"
    place.mkdir()
    made = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", place], capture_output=True, check=False
    )
    if made.returncode:
        pytest.skip(f"can not mount a disk here: {made.stderr.decode().strip()}")
    yield place
    subprocess.run(["umount", "-l", place], check=True)


def newest(config, folder):
    """The last checkpoint, restored, and its step."""
    made = config_file.read(str(config)).experiment
    state = experiment.trainer_of(made).init(made.task.init(jax.random.key(0)))
    return checkpoint.restore(folder / "checkpoints", state).step


@pytest.mark.medium
def test_no_intact_checkpoint_is_exit_code_3_and_never_a_fresh_start(tmp_path, shell):
    config, folder = runs.small(tmp_path), tmp_path / "run"
    assert shell("train", config, "--steps", 14, "--workdir", folder)[0] == 0
    for step in (7, 14):
        file = folder / "checkpoints" / str(step) / "about" / "metadata"
        file.write_bytes(file.read_bytes()[:-1])
    before = {
        p: p.read_bytes() for p in folder.rglob("*") if p.is_file() and p.parent.name != "status"
    }
    for command in (["train", config, "--steps", 14, "--workdir", folder], ["eval", folder]):
        code, _, (line,) = shell(*command)
        assert code == 3
        assert "step 14 refused: about/metadata has" in line
        assert "step 7 refused: about/metadata has" in line
        assert (
            "can be restored; all stay as they are. To start from scratch, choose another folder"
            in line
        )
    assert {p: p.read_bytes() for p in before} == before


def test_a_damaged_step_is_set_aside_and_written_again(tmp_path, shell):
    config, folder = runs.small(tmp_path), tmp_path / "run"
    command = ("train", config, "--steps", 21, "--workdir", folder)
    assert shell(*command)[0] == 0
    undisturbed = runs.recorded(folder)
    file = folder / "checkpoints" / "21" / "about" / "metadata"
    file.write_bytes(file.read_bytes()[:-1])
    code, out, _ = shell(*command)
    assert code == 0
    assert "step 21 is set aside as 21.refused-1" in out
    assert "resuming: step 14 of 21" in out
    # What it has trained again is kept, and what was intact before it.
    assert newest(config, folder) == 21
    assert checkpoint.steps(folder / "checkpoints") == [14, 21]
    assert runs.recorded(folder) == undisturbed
    assert "already complete" in shell(*command)[1]


@pytest.mark.medium
@NEEDS_ROOT
@pytest.mark.parametrize(
    ("room", "message"),
    [
        (0, "metrics.jsonl ("),
        pytest.param(32, "step 200 was not saved in", marks=pytest.mark.slow),
    ],
)
def test_a_disk_that_fills_up_gives_a_one_line_error_and_the_run_resumes_later(
    tmp_path, shell, disk, room, message
):
    # The last files of the first save.
    saved = [
        str(disk / "run" / name) for name in ("checkpoints/100/manifest.json", "model/model.json")
    ]
    body = f"""
import os, time
if step == 102 and os.path.exists({str(disk / "begin")!r}):
    while not all(map(os.path.exists, {saved!r})):
        time.sleep(0.01)
    with open({str(disk / "fill")!r}, "wb", buffering=0) as fill:
        free = os.statvfs({str(disk)!r})
        fill.write(bytes(max(0, free.f_bavail * free.f_frsize - {room} * 1024)))"""
    text = HOOK.replace("save_every=7", "save_every=100")
    config, folder = hooked(tmp_path, body, text), disk / "run"
    (disk / "begin").touch()
    code, _, lines = shell("train", config, "--steps", 200, "--workdir", folder)
    assert code == 74
    for words in (message, "No space left on device", " free", "free some disk space"):
        assert words in lines[-1], lines
    saves = folder / "checkpoints"
    assert [step for step in checkpoint.steps(saves) if step > 100] == []
    assert not list(saves.glob("*tmp*"))
    assert newest(config, folder) == 100
    for name in ("fill", "begin"):
        (disk / name).unlink()
    code, out, _ = shell("train", config, "--steps", 200, "--workdir", folder)
    assert code == 0
    assert "resuming: step 100 of 200" in out
    assert [line["step"] for line in runs.lines(folder)] == list(range(1, 201))


@NEEDS_ROOT
def test_a_disk_that_is_read_only_is_named(tmp_path, shell, disk):
    subprocess.run(["mount", "-o", "remount,ro", disk], check=True)
    code, _, lines = shell("train", runs.small(tmp_path), "--workdir", disk / "run")
    assert code == 2
    assert "Read-only file system" in lines[-1]
    code, _, lines = shell("topology", "ring", "--workdir", disk)
    assert code == 2
    assert "its disk is read-only: mount it for writing" in lines[-1]
    # As after an error of the disk during a run.
    cause = "Read-only file system; .*; its disk is read-only: mount it for writing"
    with pytest.raises(NoRoom, match=cause), paths.explain_os_errors(disk, "metrics.jsonl"):
        paths.write(disk / "metrics.jsonl", "{}")


@NEEDS_ROOT
@pytest.mark.slow
@pytest.mark.processes
def test_a_disk_that_is_full_for_a_while_is_no_frozen_process(tmp_path, disk):
    body = f"""
import os, time
if step == 17 and os.environ["JAX_PROCESS_ID"] == "1":
    with open({str(disk / "fill")!r}, "wb", buffering=0) as fill:
        free = os.statvfs({str(disk)!r})
        fill.write(bytes(free.f_bavail * free.f_frsize))
    time.sleep({watchdog.FROZEN_SECONDS + 3})
    os.unlink({str(disk / "fill")!r})"""
    config = hooked(tmp_path, body, HOOK.replace("save_every=7", "save_every=100"))
    job = runs.launch(str(config), disk / "run", "--steps", "18", restarts=3)
    code, _, err = runs.ended(job)
    assert code == 0, err
    assert [event["event"] for event in runs.events(disk / "run")] == ["start", "done"]


@NEEDS_ROOT
def test_a_disk_that_can_only_be_read_is_rejected_before_compiling(tmp_path, shell, disk):
    (disk / "run").mkdir()
    subprocess.run(["mount", "-o", "remount,ro", disk], check=True)
    config = runs.small(tmp_path)
    for folder in (disk / "run", disk / "other"):
        code, _, (line,) = shell("train", config, "--workdir", folder)
        assert code == 2
        assert "Read-only file system; choose another" in line


def test_a_folder_that_is_removed_under_a_run_ends_it_with_an_error_message(tmp_path, shell):
    folder = tmp_path / "run"
    config = hooked(tmp_path, f"import shutil\nif step == 8:\n    shutil.rmtree({str(folder)!r})")
    code, _, lines = shell("train", config, "--workdir", folder)
    assert code == 74
    assert "is gone" in lines[-1] or "was not" in lines[-1]


POISON = '''
import jax


def poisoned(algorithm, where):
    """NaN in what worker 2 keeps, or in what all share, from the end of step 12 on."""

    def update(*given, **named):
        new = algorithm.update(*given, **named)
        room = getattr(new, where)
        now = new.step == 12
        if where == "local":
            now &= jd.worker.index() == 2
        leaves, tree = jax.tree.flatten(room)
        leaves[-1] = jnp.where(now, jnp.nan, leaves[-1])
        return new._replace(**{where: jax.tree.unflatten(tree, leaves)})

    return algorithm._replace(update=update)


def experiment('''
GRADIENT = (
    runs.SMALL.replace(
        '(batch["x"] @ params["w"] + params["b"] - batch["y"]) ** 2), {}',
        '(batch["x"] @ params["w"] + params["b"] - batch["y"]) ** 2) + jnp.sum('
        'jnp.sqrt(jnp.where(batch["x"][0, 0] == 7.0, 0.0, 1.0) * (params["b"] ** 2 + 1.0))), {}',
    )
    .replace("= np.inf", "= 7.0")
    .replace("spoiled: int = 0", "spoiled: int = 12")
)
ALGORITHM = "jd.gossip(optax.sgd(rate, momentum=0.9), jd.topology.ring(topology))"
LOCAL = "jd.local_sgd(optax.sgd(rate, momentum=0.9), period=20)"
DILOCO = "jd.diloco(optax.sgd(rate), optax.sgd(0.5, momentum=0.9), period=8)"
POISONS = {
    "gradient": (
        GRADIENT,
        "step 12: worker 2 has a value that is not finite in its gradient['b']",
        7,
    ),
    "memory of a worker": (
        runs.SMALL.replace("def experiment(", POISON, 1).replace(
            ALGORITHM, f"poisoned({LOCAL}, 'local')"
        ),
        "step 14: worker 2 has a value that is not finite in its loss",
        7,
    ),
    "outer momentum": (
        runs.SMALL.replace("def experiment(", POISON, 1).replace(
            ALGORITHM, f"poisoned({DILOCO}, 'shared')"
        ),
        "step 14: the state contains NaN and is not saved: shared",
        7,
    ),
}


@pytest.mark.medium
@pytest.mark.parametrize(
    "name",
    [pytest.param(n, marks=() if n == "outer momentum" else pytest.mark.slow) for n in POISONS],
)
def test_nan_is_caught_with_its_leaf_and_worker_and_the_finite_step_stays(tmp_path, shell, name):
    text, message, last = POISONS[name]
    config, folder = tmp_path / "poisoned.py", tmp_path / "run"
    config.write_text(text)
    code, _, (line,) = shell("train", config, "--workdir", folder)
    assert code == 1
    assert message in line
    assert checkpoint.steps(folder / "checkpoints") == [last]
    assert newest(config, folder) == last


SGD = "optax.sgd(rate, momentum=0.9)"
SKIPPING = {
    "its own model": f"jd.gossip(optax.apply_if_finite({SGD}, 3), jd.topology.ring(workers))",
    "one for all": f"jd.all_reduce(optax.chain(optax.apply_if_finite({SGD}, 3)))",
    "several steps": "jd.all_reduce(optax.MultiSteps("
    f"{SGD}, 1, should_skip_update_fn=optax.skip_not_finite))",
}


@pytest.mark.medium
@pytest.mark.parametrize("name", sample(SKIPPING, ["its own model", "one for all"]))
def test_a_step_that_the_optimizer_skips_is_no_end_of_a_run(
    tmp_path, shell, standard_promotion, name
):
    config, folder = tmp_path / "skipping.py", tmp_path / "run"
    config.write_text(runs.SMALL.replace(ALGORITHM, SKIPPING[name]))
    code, out, _ = shell("train", config, "--workdir", folder, "--spoiled", 12)
    assert code == 0
    assert "step 12: loss is " in out
    lines = runs.lines(folder)
    assert [line["step"] for line in lines] == [*range(1, 41)]
    assert lines[11]["loss"] == lines[10]["loss"] > lines[-1]["loss"]


@pytest.mark.medium
def test_an_optimizer_that_gives_up_skipping_ends_the_run(tmp_path, shell):
    config = tmp_path / "skipping.py"
    never = SKIPPING["its own model"].replace(", 3)", ", 0)")
    config.write_text(runs.SMALL.replace(ALGORITHM, never))
    code, _, err = shell("train", config, "--workdir", tmp_path / "run", "--spoiled", 12)
    assert code == 1
    assert "step 12: worker 2 has a value that is not finite in its loss" in err[-1]


def test_out_of_memory_gives_a_one_line_error_with_three_fixes(tmp_path, shell):
    config = tmp_path / "large.py"
    config.write_text(
        runs.SMALL.replace('{"w": jnp.zeros(3)', '{"v": jnp.zeros(2**46), "w": jnp.zeros(3)')
    )
    code, _, (line,) = shell("train", config, "--workdir", tmp_path / "run")
    assert code == 2
    for words in ("out of device memory", "smaller batch", "jax.checkpoint", "mesh axis fsdp"):
        assert words in line


def test_the_versions_that_are_asked_for_are_those_of_the_package():
    project = tomllib.loads((runs.ROOT / "pyproject.toml").read_text())["project"]
    lower_bounds = [line.split(",")[0] for line in project["dependencies"]]
    assert f"jax>={'.'.join(map(str, jaxdist.JAX))}" in lower_bounds
    assert project["requires-python"] == ">=" + ".".join(map(str, jaxdist.PYTHON))


@pytest.mark.slow
@pytest.mark.processes
def test_a_kill_while_arrays_are_written_restores_the_previous_step(tmp_path):
    """The state has some 100 MB, so that a save takes long enough to be killed in."""
    text = runs.SMALL.replace('{"w": jnp.zeros(3)', '{"v": jnp.zeros(2**21), "w": jnp.zeros(3)')
    config, folder = tmp_path / "large.py", tmp_path / "run"
    config.write_text(text)
    saves = folder / "checkpoints"
    for least in (7, 14):
        process = runs.start("train", str(config), "--workdir", str(folder))
        try:
            runs.until(
                lambda least=least: [*saves.glob(f"{least}*orbax-checkpoint-tmp")], seconds=120
            )
        finally:
            process.send_signal(signal.SIGKILL)
            process.communicate()
        before = checkpoint.steps(saves)
        assert all(step < least for step in before)
        assert before or least == 7
        # A whole save of that step, without the kill.
        code, out, err = runs.ended(
            runs.start("train", str(config), "--workdir", str(folder), JAXDIST_TEST_FAULTS="1",
                       JAXDIST_FAULT_PLAN=f"term:0@step={least + 1}")
        )  # fmt: skip
        assert code == 75, err
        assert ("fresh run" if least == 7 else "resuming: step") in out
        assert not list(saves.glob("*tmp*"))
