"""Which exit code an error ends with is said by its type: only what jaxdist refuses is a refusal."""

import errno
import re
import time

import jax
import jax.numpy as jnp
import pytest
import runs
from cases import sample

from jaxdist import checkpoint, errors
from jaxdist.algorithms.local_updates.client_sampling import cohort
from jaxdist.checkpoint import orbax_arrays
from jaxdist.cli import main, printing
from jaxdist.processes.lifecycle import protocol, tracebacks
from jaxdist.processes.supervise import schedulers
from jaxdist.storage import metric_records

CLOSED = "UNKNOWN: Gloo AllReduce failed: Connection closed by peer [127.0.0.1]:9"
CALLBACK = "INTERNAL: CpuCallback error calling callback: Traceback (most recent call last): ..."
Runtime = jax.errors.JaxRuntimeError


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (errors.Refused("x"), 2),
        (errors.NoMemory("x"), 2),
        (errors.NothingIntact("x"), 3),
        (errors.NotFinite("x"), 1),
        (errors.NoRoom("x"), 74),
        (OSError(errno.ENOSPC, "No space left on device"), 74),
        # The runtime of JAX, by either of its types.
        *[(kind(text), 75) for kind in (Runtime, ValueError) for text in (CLOSED, CALLBACK)],
        *[(Runtime(f"{x}: y"), 75) for x in ("UNAVAILABLE", "ABORTED", "DEADLINE_EXCEEDED")],
        # Whoever raises one of these, it was not on purpose.
        (Runtime("INVALID_ARGUMENT: x"), 0),
        (FloatingPointError("invalid value (nan) encountered in mul"), 0),
        (FileNotFoundError(errno.ENOENT, "x"), 0),
        (BrokenPipeError(errno.EPIPE, "x"), 0),  # of another pipe than the output
        (MemoryError("x"), 0),
        *[(kind("x"), 0) for kind in (ValueError, TypeError, OSError, KeyError, RuntimeError)],
    ],
    ids=repr,
)
def test_the_type_of_an_error_determines_its_exit_code(error, code):
    assert printing.exit_code(error) == code


def test_the_exit_code_does_not_depend_on_where_an_error_was_raised():
    with pytest.raises(errors.Refused, match="clients=0") as refused:
        cohort(0, 1)
    with pytest.raises(TypeError) as mistaken:
        metric_records.format_spans([None, 1])  # in a file of jaxdist
    assert printing.exit_code(refused.value) == 2
    assert printing.exit_code(mistaken.value) == 0


def test_the_package_raises_no_error_type_without_an_exit_code():
    """One that also JAX, NumPy or a user's function may raise: see `jaxdist/errors.py`."""
    vague = "ValueError|TypeError|OSError|MemoryError|FloatingPointError"
    raised = [
        f"{file.name}: {line.strip()}"
        for file in (runs.ROOT / "jaxdist").rglob("*.py")
        for line in file.read_text().splitlines()
        if re.search(rf"\braise ({vague})\b", line)
    ]
    assert raised == []


def test_restartable_exit_codes_are_not_final():
    again = {protocol.FAILED, protocol.RESTART}
    assert not again & {*protocol.REFUSED}
    assert not again & {*schedulers.FINAL}


def test_a_peer_that_is_gone_while_a_step_is_saved_is_no_full_disk(tmp_path, monkeypatch):
    def gone(state, arrays, copied):
        raise Runtime("UNAVAILABLE: the coordinator is gone")

    monkeypatch.setattr(orbax_arrays, "write", gone)
    with pytest.raises(Runtime, match="UNAVAILABLE") as raised:
        checkpoint.save(tmp_path / "run", 1, {"w": jnp.ones(3)})
    assert printing.exit_code(raised.value) == 75


LOSS = "    def loss_fn(params, batch, key):\n"
MISTAKES = {
    "a value in the loss": (LOSS, f"{LOSS}        raise ValueError('mine')\n", ValueError),
    "a type in the loss": (LOSS, f"{LOSS}        raise TypeError('mine')\n", TypeError),
    "shapes in the loss": ('@ params["w"]', '@ params["w"][:2]', TypeError),
    "a value in the stream": (
        "            time.sleep(slow)\n",
        "            if step == 3:\n                raise ValueError('mine')\n",
        ValueError,
    ),
    "a value in the accuracy": (
        "    def accuracy(params, test):\n",
        "    def accuracy(params, test):\n        raise ValueError('mine')\n",
        ValueError,
    ),
}


@pytest.mark.parametrize("name", MISTAKES)
def test_an_error_in_a_function_of_a_config_keeps_its_traceback(tmp_path, capsys, name):
    old, new, kind = MISTAKES[name]
    config = tmp_path / "mistaken.py"
    assert old in runs.SMALL
    config.write_text(runs.SMALL.replace(old, new))
    assert main.main(["train", str(config), "--workdir", str(tmp_path / "run")]) == protocol.FAILED
    err = capsys.readouterr().err
    assert "Traceback (most recent call last):" in err
    assert f"\n{kind.__name__}: " in err


# Each raises in its fifth step, or in what comes after it; one worker, for others would wait in an exchange.
FIFTH = """
CALLS = []


def fifth(x):
    CALLS.append(x)
    if len(CALLS) == 5:
        raise KIND("mine")
    return x


def experiment("""
HOSTED = 'jax.pure_callback(fifth, x, x, vmap_method="sequential")'
GOSSIP = "algorithm=jd.gossip(optax.sgd(rate, momentum=0.9), jd.topology.ring(topology)),"
INJECTED = {
    "loss": (LOSS, f'{LOSS}        x = batch["y"][0]\n        batch["y"] += 0 * {HOSTED}\n'),
    "stream": (
        "            batch = inner.batch(step)\n",
        "            batch = inner.batch(step)\n"
        "            [fifth(0) for _ in range(5 * (step == 5))]\n",
    ),
    "evaluation": (
        'better="higher")}',
        'better="higher")._replace(compute=lambda sums: [fifth(0) for _ in range(5)])}',
    ),
    "algorithm": (
        GOSSIP,
        "algorithm=jd.algorithms_of(jd.gossip(optax.sgd(rate), jd.topology.ring(topology))),",
    ),
}
ALGORITHM = """

def of_mine(algorithm):
    def update(grads, state, **more):
        x = jnp.sum(jax.tree.leaves(grads)[0])
        return algorithm.update(jax.tree.map(lambda g: g + 0 * HOSTED, grads), state, **more)

    return algorithm._replace(update=update)


def experiment("""


def injected(folder, kind, where):
    """A config in which something raises at its fifth step."""
    old, new = INJECTED[where]
    assert old in runs.SMALL
    text = runs.SMALL.replace(old, new.replace("jd.algorithms_of", "of_mine"))
    text = text.replace("\ndef experiment(", ALGORITHM.replace("HOSTED", HOSTED), 1)
    text = text.replace("\ndef experiment(", FIFTH.replace("KIND", kind), 1)
    file = folder / "injected.py"
    file.write_text(text.replace("import jax.numpy as jnp", "import jax\nimport jax.numpy as jnp"))
    return ["train", str(file), "--workers", "1", "--topology", "1", "--steps", "12"]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("where", "kind"),
    sample(
        [(where, kind) for where in INJECTED for kind in ("ValueError", "TypeError")],
        [(where, "TypeError" if where == "stream" else "ValueError") for where in INJECTED],
    ),
)
def test_a_user_exception_exits_with_70_and_its_traceback_is_kept(tmp_path, capsys, kind, where):
    given = [*injected(tmp_path, kind, where), "--workdir", str(tmp_path / "run")]
    assert main.main(given) == protocol.FAILED
    err = capsys.readouterr().err
    assert f"{kind}: mine" in err
    assert "injected.py" in err  # where it was raised
    (file,) = (tmp_path / "run" / "errors").iterdir()
    text = file.read_text()
    assert re.fullmatch(r"0-\d{8}T\d{6}\.\d{3}Z\.txt", file.name)
    assert re.match(r"process 0, .*Z, in phase \w+ of step \d+\nTraceback", text)
    assert err.endswith("".join(text.splitlines(keepends=True)[-3:]))
    # What was saved before is still there, and so is the step whose evaluation has failed.
    if where == "evaluation":
        assert checkpoint.steps(tmp_path / "run" / "checkpoints") == [7, 10]


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("kind", ["ValueError", "TypeError"])
def test_a_user_exception_exits_with_70_for_the_shell_as_well(tmp_path, kind):
    given = [*injected(tmp_path, kind, "stream"), "--workdir", str(tmp_path / "run")]
    code, _, err = runs.ended(runs.start(*given))
    assert (code, err.splitlines()[-1]) == (70, f"{kind}: mine")
    code, _, err = runs.ended(runs.start(*given))
    assert code == 70
    assert len([*(tmp_path / "run" / "errors").iterdir()]) == 2


@pytest.mark.slow
def test_an_error_of_a_manual_evaluation_is_kept_too(tmp_path, capsys):
    config = runs.small(tmp_path)
    assert main.main(["train", config, "--workdir", str(tmp_path / "run"), "--steps", "2"]) == 0
    text = runs.SMALL.replace(
        "    def accuracy(params, test):\n", MISTAKES["a value in the accuracy"][1]
    )
    (tmp_path / "small.py").write_text(text)
    assert main.main(["eval", str(tmp_path / "run"), "--config", config]) == protocol.FAILED
    (file,) = (tmp_path / "run" / "errors").iterdir()
    assert "ValueError: mine" in file.read_text()


@pytest.mark.slow
def test_a_rejection_keeps_no_traceback(tmp_path, capsys):
    config = runs.small(tmp_path)
    given = ["train", config, "--workdir", str(tmp_path / "run"), "--steps", "2"]
    assert main.main(given) == 0
    assert main.main([*given, "--seed", "3"]) == 2
    assert "Traceback" not in capsys.readouterr().err
    assert not (tmp_path / "run" / "errors").exists()


def test_the_newest_tracebacks_stay_and_no_secret_is_in_them(tmp_path, monkeypatch):
    monkeypatch.setenv("MY_TOKEN", "abcdef-123")
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "metrics.jsonl").touch()
    for number in range(10, 12 + tracebacks.MAX_TRACEBACKS):
        error = ValueError(f"number {number} with abcdef-123")
        tracebacks.save_traceback(
            tmp_path / "run", tracebacks.format_redacted(error), process=number % 2
        )
        time.sleep(0.002)  # the time is in the name, to the thousandth
    texts = [p.read_text() for p in (tmp_path / "run" / "errors").iterdir()]
    numbers = sorted(map(int, re.findall(r"number (\d+)", "".join(texts))))
    assert numbers == [*range(12, 12 + tracebacks.MAX_TRACEBACKS)]
    assert "abcdef" not in "".join(texts)
    assert "with [MY_TOKEN]" in texts[0]


HOOK = """
import os
import pathlib

import jax
from jax.experimental import io_callback

GONE = pathlib.Path(__file__).with_name("gone")
CALLS = []


def hook(x):
    CALLS.append(x)
    if os.environ.get("JAX_PROCESS_ID", "1") == "1" and len(CALLS) == 55 and not GONE.exists():
        GONE.touch()
        raise ValueError("from the callback")
    return x


def experiment("""
CALLBACKS = {
    "pure": 'batch["y"] += 0 * jax.pure_callback(hook, x, x, vmap_method="sequential")',
    "io": "io_callback(hook, x, x)",
    "debug": "jax.debug.callback(hook, x)",
}


def called_back(folder, callback):
    """A config whose loss calls the host back, which raises once, in the process that is number 1."""
    body = f'        x = batch["y"][0]\n        {CALLBACKS[callback]}\n'
    text = runs.SMALL.replace("\ndef experiment(", HOOK, 1).replace(LOSS, LOSS + body)
    text = text.replace(
        "        seed=seed,\n",
        "        seed=seed,\n        execution=jd.Execution(reproducible=True),\n",
    )
    file = folder / "called_back.py"
    file.write_text(text)
    return file


@pytest.mark.slow
def test_in_a_single_process_a_host_callback_that_raises_keeps_its_traceback(tmp_path, capsys):
    config = called_back(tmp_path, "pure")
    # One worker, on one device: others would wait for it in an exchange.
    given = ["--workers", "1", "--topology", "1", "--steps", "60"]
    assert main.main(["train", str(config), "--workdir", str(tmp_path / "run"), *given]) == 70
    assert "ValueError: from the callback" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.optimized
@pytest.mark.parametrize("callback", CALLBACKS)
def test_a_host_callback_that_raises_in_one_process_is_a_restart_with_the_same_bits(
    tmp_path, callback
):
    config = called_back(tmp_path, callback)
    code, _, err = runs.ended(runs.launch(str(config), tmp_path / "two", restarts=3))
    assert code == 0, err
    assert (tmp_path / "gone").exists()
    assert [e["event"] for e in runs.events(tmp_path / "two")] == [
        "start",
        "failed",
        "start",
        "done",
    ]
    assert re.search(r"process 1: \w+Error in phase \w+ of step \d+; restart 1", err)
    assert "[process 1] ValueError: from the callback" in err
    # Once more, in one process with as many devices, and nothing is raised.
    devices = {"JAX_NUM_CPU_DEVICES": "2", "NPROC": "4"}
    given = ("train", str(config), "--workdir", str(tmp_path / "one"))
    code, _, err = runs.ended(runs.start(*given, **devices))
    assert code == 0, err
    assert runs.recorded(tmp_path / "two") == runs.recorded(tmp_path / "one")
