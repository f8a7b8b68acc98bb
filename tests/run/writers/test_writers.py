"""Lines reach every writer once, however a run ends; no writer but metrics.jsonl ends a run."""

import contextlib
import dataclasses
import itertools
import json
import math
import re
import struct
import sys
import tomllib

import pytest
import runs

import jaxdist as jd
from jaxdist.run.config.config_file import read
from jaxdist.run.metrics.recorder import recording
from jaxdist.run.writers import base, progress_bar
from jaxdist.run.writers.base import Run, Writer, in_batches
from jaxdist.run.writers.wandb import RELEASE, outdated

AUC = {"test/auc": 0.75, "consensus_distance": 0.25}  # of an evaluation
WHOLE = {"loss": 0.5, "bytes_sent": 0, "seconds": 0.0}


def record(folder, steps, *writers, begin=0, sync=()):
    """Records lines, as a loop does, with a sync after some of them."""
    with recording(Run(folder, begin, 99), writers=writers) as recorder:
        for step in steps:
            recorder.reach(step)
            recorder.write(step, {"loss": 1.0 / step}, 0)
            if step in sync:
                recorder.sync()


class Killed(BaseException):
    """Ends a process where it stands: nothing that waits is sent."""


@pytest.mark.parametrize("seconds", [0.0, math.inf])
@pytest.mark.parametrize("saved", [0, 4, 6, 7])
@pytest.mark.parametrize("killed", [5, 7, 8])
def test_no_record_is_sent_twice_or_lost_by_a_kill(tmp_path, seconds, saved, killed):
    """With a service that remembers what it has, and one that is told of what is saved only."""
    sent = []
    known = [0]

    def service(run):
        def send(lines):
            sent.extend(step for step, _ in lines)
            known[0] = lines[-1][0]

        return in_batches(run, send, after=known[0], seconds=seconds)

    with (
        contextlib.suppress(Killed),
        recording(Run(tmp_path, 0, 9), writers=(service,)) as recorder,
    ):
        for step in range(1, killed + 1):
            recorder.write(step, WHOLE, 0)
            if step == saved:
                recorder.sync()
        raise Killed
    begin = saved if saved <= killed else 0
    kept = [line for line in runs.lines(tmp_path) if line["step"] <= begin]
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in kept))
    record(tmp_path, range(begin + 1, 10), service, begin=begin)
    assert sent == list(range(1, 10))


def test_a_service_that_lost_records_gets_them_from_the_file(tmp_path):
    record(tmp_path, range(1, 6))
    sent = []
    with in_batches(Run(tmp_path, 5, 9), sent.extend, after=2) as writer:
        writer.write(6, {"loss": 0.0})
    assert [step for step, _ in sent] == [3, 4, 5, 6]
    line = {name: x for name, x in runs.lines(tmp_path)[2].items() if name != "step"}
    assert sent[0] == (3, line)


def broken(place, error):
    """What opens a writer that raises at one place, and the steps that it took."""
    took = []

    def fails(where):
        if where == place:
            raise error

    @contextlib.contextmanager
    def mine(run):
        fails("open")
        yield Writer(
            lambda step, line: (fails(f"write {step}"), took.append(step)), lambda: fails("sync")
        )
        fails("close")

    return mine, took


@pytest.mark.parametrize(
    ("place", "seen"),
    [("open", []), ("write 3", [1, 2]), ("sync", [1, 2, 3, 4]), ("close", [1, 2, 3, 4, 5, 6])],
)
def test_a_writer_that_raises_ends_no_run_and_is_reported_once(tmp_path, capsys, place, seen):
    mine, took = broken(place, ConnectionError("the service is down"))
    other, all_of_them = broken("nowhere", None)
    record(tmp_path, range(1, 7), mine, other, sync=(4, 6))
    assert took == seen
    assert all_of_them == list(range(1, 7))
    assert [line["step"] for line in runs.lines(tmp_path)] == list(range(1, 7))
    err = capsys.readouterr().err
    assert err.count("the service is down") == 1
    assert "writer test_writers.broken failed" in err
    (file,) = (tmp_path / "errors").iterdir()
    assert "ConnectionError: the service is down" in file.read_text()


def test_a_rejection_by_a_writer_ends_the_run(tmp_path):
    mine, _ = broken("open", jd.Refused("write something else"))
    with pytest.raises(jd.Refused, match="something else"):
        record(tmp_path, [1], mine)


def test_a_writer_is_notified_of_an_error_that_ends_the_run(tmp_path):
    heard = []

    @contextlib.contextmanager
    def mine(run):
        try:
            yield Writer(lambda step, line: None)
        except BaseException as error:
            heard.append(error)
            raise

    with pytest.raises(KeyError) as raised, recording(Run(tmp_path, 0, 9), writers=(mine,)):
        raise KeyError("mine")
    assert heard == [raised.value]


@pytest.mark.medium
def test_a_config_adds_a_writer_of_its_own(tmp_path):
    took = []

    @contextlib.contextmanager
    def mine(run):
        took.append((run.folder, run.begin, run.steps, run.keywords["steps"]))
        yield Writer(
            lambda step, line: took.append(step),
            lambda: took.append((tmp_path / "run" / "checkpoints" / str(took[-1])).exists()),
        )

    made = read(runs.small(tmp_path), keywords={"steps": 9}).experiment
    jd.train(dataclasses.replace(made, writers=(mine,)), tmp_path / "run", log=lambda line: None)
    # Each sync comes before the checkpoint of that step.
    first = (tmp_path / "run", 0, 9, 9)
    assert took == [first, 1, 2, 3, 4, 5, 6, 7, False, 8, 9, False]
    assert not (tmp_path / "run" / "events").exists()


@pytest.mark.parametrize(
    ("make", "extra"),
    [
        (jd.writers.wandb, "wandb"),
        (jd.writers.mlflow, "mlflow"),
    ],
)
def test_a_writer_without_its_package_names_the_extra(monkeypatch, make, extra):
    monkeypatch.setattr(base.importlib.util, "find_spec", lambda name: None)
    with pytest.raises(jd.Refused, match=rf"pip install 'jaxdist\[{extra}\]'"):
        make()


@pytest.mark.slow
def test_what_the_run_knows_itself_is_not_given_to_wandb():
    pytest.importorskip("wandb", reason="the extra wandb is not installed")
    with pytest.raises(jd.Refused, match=r"jd\.writers\.wandb\(id='a'\)"):
        jd.writers.wandb(id="a")


def test_the_extras_require_the_release_of_wandb_that_uploads_resumed_runs():
    extras = tomllib.loads((runs.ROOT / "pyproject.toml").read_text())["project"]
    (required,) = extras["optional-dependencies"]["wandb"]
    assert not outdated(required.removeprefix("wandb>="))
    assert f"pip install 'wandb>={RELEASE}'" in outdated("0.28.0")
    assert not any(map(outdated, ("0.28.1", "0.29", "1.0.0rc1")))


def events(folder):
    """The events of TensorBoard in a run's folder, file by file."""
    from tensorboardX.proto import event_pb2

    for file in sorted((folder / "events").iterdir()):
        data, entries = file.read_bytes(), []
        while data:
            (size,) = struct.unpack("<Q", data[:8])
            entries.append(vars(event_pb2)["Event"].FromString(data[12 : 12 + size]))
            data = data[16 + size :]
        yield entries


def test_tensorboard_is_told_which_steps_are_done_again(tmp_path):
    record(tmp_path, range(1, 6), jd.writers.tensorboard())
    record(tmp_path, range(4, 8), jd.writers.tensorboard(), begin=3)
    shown = {}
    for file in sorted(events(tmp_path), key=lambda events_of_file: events_of_file[0].wall_time):
        for event in file:
            if event.HasField("session_log"):
                shown = {step: x for step, x in shown.items() if step < event.step}
            for value in event.summary.value:
                if value.tag == "loss":
                    assert event.step not in shown
                    shown[event.step] = value.simple_value
    assert shown == pytest.approx({step: 1.0 / step for step in range(1, 8)})


def test_events_are_written_without_tensorboardx_and_have_its_checksums(tmp_path, monkeypatch):
    from tensorboardX.record_writer import RecordWriter

    metrics = {"größe/" + 200 * "x": -0.5, "bytes": 2**40, "huge": 1e300}
    with monkeypatch.context() as patch:
        for name in [name for name in sys.modules if name.startswith("tensorboardX")]:
            patch.setitem(sys.modules, name, None)
        with jd.writers.tensorboard()(Run(tmp_path, 299, 300)) as writer:
            writer.write(300, metrics)

    ((header, start, event),) = events(tmp_path)
    assert header.file_version == "brain.Event:2"
    assert start.session_log.status == start.session_log.START
    assert start.step == event.step == 300
    assert {x.tag: x.simple_value for x in event.summary.value} == metrics | {"huge": float("inf")}
    reference = RecordWriter(str(tmp_path / "reference"))
    reference.write(event.SerializeToString())
    reference.close()
    (file,) = (tmp_path / "events").iterdir()
    assert file.read_bytes().endswith((tmp_path / "reference").read_bytes())


def test_a_long_run_writes_some_events_and_all_evaluations(tmp_path):
    steps = range(1, 101)
    with jd.writers.tensorboard()(Run(tmp_path, 0, 20_000)) as writer:
        for step in steps:
            # The loss returns a metric with a slash at every step.
            writer.write(step, {"loss": 1.0, "head/x": 0.5, **(AUC if step in (7, 10) else {})})
    (file,) = events(tmp_path)
    written = [event.step for event in file if event.summary.value]
    assert written == sorted({7, *range(5, 101, 5)})


def test_without_a_terminal_progress_is_logged_every_ten_seconds_and_at_each_evaluation(tmp_path):
    messages, now, spoke = [], [0.0], [0.0]

    def log(line):
        messages.append(line)
        spoke.append(now[0])

    run = Run(tmp_path, 0, 100)
    shown = progress_bar.ProgressLines(run, log=log, clock=lambda: now[0])
    for step in range(1, 101):
        shown.reach(step)
        now[0] += 0.5
        if step % 10 == 0:
            more = AUC if step == 50 else {}
            shown.write(step, {"loss": 1.0 / step, **more})
    assert max(b - a for a, b in itertools.pairwise([*spoke, now[0]])) <= 10
    metrics = "loss 0.0200, test/auc 0.7500, consensus distance 0.2500"
    assert f"step 50 of 100: {metrics}, 2.00 steps a second" in messages
    assert all("loss" in line and "2.00 steps a second" in line for line in messages)


def test_a_step_that_has_only_begun_does_not_change_the_rate(tmp_path):
    """The last step begins right after a line; its metrics come when it has ended."""
    messages, now = [], [0.0]
    shown = progress_bar.ProgressLines(
        Run(tmp_path, 0, 20), log=messages.append, clock=lambda: now[0]
    )
    for step in range(1, 20):
        now[0] += 10.0
        shown.reach(step)
    now[0] += 0.003
    shown.reach(20)
    shown.write(20, {"loss": 1.0, **AUC})
    assert messages[-1].startswith("step 20 of 20: loss 1.0000, test/auc 0.7500, ")
    assert messages[-1].endswith(", 0.10 steps a second")


def test_the_rate_is_that_of_the_last_seconds_without_compiling(tmp_path):
    """The first evaluation is compiled for 30 seconds; then 100 steps a second, and 1,000 from step 2,000."""
    messages, now = [], [0.0]
    shown = progress_bar.ProgressLines(
        Run(tmp_path, 0, 10_000), log=messages.append, clock=lambda: now[0]
    )
    for step in range(10, 10_010, 10):
        shown.reach(step)
        now[0] += 30 if step == 10 else 0.1 if step <= 2000 else 0.01
        shown.write(step, {"loss": 1.0, **AUC})
    rates = [re.search(r" ([\d.]+) steps a second", line) for line in messages]
    rates = [float(rate[1]) for rate in rates if rate]
    assert rates[:100] == pytest.approx([100] * 100, rel=0.01)
    assert rates[-500:] == pytest.approx([1000] * 500, rel=0.01)


def test_the_rate_does_not_include_the_first_checkpoint(tmp_path):
    messages, now = [], [0.0]
    shown = progress_bar.ProgressLines(
        Run(tmp_path, 0, 2000), log=messages.append, clock=lambda: now[0]
    )
    for step in range(10, 2010, 10):
        shown.reach(step)
        now[0] += 0.1
        if step == 50:
            now[0] += 30
            shown.restart_rate()
    rates = [line.partition(", ")[2] or line.partition(": ")[2] for line in messages]
    assert rates[-1] == "100.00 steps a second"
    assert {*rates} <= {"compiled", "100.00 steps a second"}


def test_a_metric_of_the_loss_with_a_slash_is_not_logged_at_every_step(tmp_path):
    messages = []
    shown = progress_bar.ProgressLines(Run(tmp_path, 0, 99), log=messages.append)
    for step in range(1, 100):
        shown.reach(step)
        evaluated = AUC if step % 50 == 0 else {}
        shown.write(step, {"loss": 1.0, "head/a": 0.5, "head/b": 0.5, **evaluated})
    assert [line.split(",")[:2] for line in messages] == [
        ["step 50 of 99: loss 1.0000", " test/auc 0.7500"]
    ]


def test_no_loss_is_shown_under_the_next_step(tmp_path):
    """Each call takes 100 steps in six seconds, evaluations follow."""
    messages, now = [], [0.0]
    run = Run(tmp_path, 0, 500)
    shown = progress_bar.ProgressLines(run, log=messages.append, clock=lambda: now[0])
    for step in range(100, 600, 100):
        shown.reach(step)
        now[0] += 6.0
        shown.write(step, {"loss": 1.0 / step, **AUC})
    assert [line.split(",")[0] for line in messages] == [
        f"step {step} of 500: loss {1 / step:.4f}" for step in range(100, 600, 100)
    ]


@pytest.mark.parametrize("seconds", [0.01, 2.5, 4.0, 7.0])
def test_no_two_progress_messages_are_more_than_ten_seconds_apart_and_the_first_rate_after_a_resume_is_right(
    tmp_path, seconds
):
    now, spoke = [0.0], [0.0]
    first: list[str] = []

    def log(line):
        first.append(line)
        spoke.append(now[0])

    run = Run(tmp_path, 5000, 10_000)
    shown = progress_bar.ProgressLines(run, log=log, clock=lambda: now[0])
    for step in range(5001, 5001 + int(60 / seconds)):
        now[0] += seconds
        shown.reach(step)
        shown.write(step, {"loss": 1.0})
    assert max(b - a for a, b in itertools.pairwise([*spoke, now[0]])) <= 10
    rates = [line for line in first if "a second" in line]
    assert f"{1 / seconds:.2f} steps a second" in rates[0]


def log_entries(data):
    """The entries of a log of LevelDB's format, which W&B keeps offline, behind its own head of 7 bytes."""
    place, whole = 7, b""
    while place + 7 <= len(data):
        left = 2**15 - place % 2**15
        if left < 7:
            place += left
            continue
        _, size, kind = struct.unpack("<IHB", data[place : place + 7])
        whole += data[place + 7 : place + 7 + size]
        place += 7 + size
        if kind in (1, 4):  # whole, or the last part
            yield whole
            whole = b""


def in_wandb(folder):
    """The steps and losses that W&B has on this disk to be sent, and the ids of its runs."""
    from wandb.proto import wandb_internal_pb2

    entries, ids = [], set()
    for file in sorted((folder / "wandb").glob("offline-run-*/*.wandb")):
        for data in log_entries(file.read_bytes()):
            entry = wandb_internal_pb2.Record.FromString(data)
            if entry.HasField("run"):
                ids.add(entry.run.run_id)
            if entry.HasField("history"):
                items = {
                    item.key or item.nested_key[0]: json.loads(item.value_json)
                    for item in entry.history.item
                }
                entries.append((entry.history.step.num, items["loss"]))
    return entries, ids


def in_mlflow(uri, name):
    """MLflow's one run, and the steps and values that it has of a metric."""
    import mlflow

    client = mlflow.MlflowClient(tracking_uri=uri)
    experiments = [e.experiment_id for e in client.search_experiments() if e.name == "tests"]
    (run,) = client.search_runs(experiments)
    history = client.get_metric_history(run.info.run_id, name)
    return run, sorted((metric.step, metric.value) for metric in history)


def recorded(folder, name):
    """The steps and values of a metric in metrics.jsonl."""
    return [(line["step"], line[name]) for line in runs.lines(folder) if name in line]


@pytest.mark.slow
def test_wandb_has_every_record_once_after_a_resume(tmp_path, monkeypatch):
    pytest.importorskip("wandb", reason="the extra wandb is not installed")
    monkeypatch.setenv("WANDB_MODE", "offline")
    cut_and_go_on(tmp_path, jd.writers.wandb(project="tests"))
    entries, ids = in_wandb(tmp_path / "run")
    memory = json.loads((tmp_path / "run" / "writers" / "wandb.json").read_text())
    assert memory == {"id": ids.pop(), "step": 12}
    assert not ids
    assert entries == recorded(tmp_path / "run", "loss")


@pytest.mark.slow
def test_mlflow_has_every_record_once_after_a_resume(tmp_path, monkeypatch):
    pytest.importorskip("mlflow", reason="the extra mlflow is not installed")
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    uri = (tmp_path / "store").as_uri()
    cut_and_go_on(tmp_path, jd.writers.mlflow(experiment="tests", tracking_uri=uri))
    for name in ("loss", "gradient_norm", "test/accuracy"):
        run, history = in_mlflow(uri, name)
        assert history == recorded(tmp_path / "run", name)
    assert run.info.status == "FINISHED"
    assert run.data.params["steps"] == "12"


@pytest.mark.slow
def test_what_was_deleted_in_mlflow_is_reported_with_the_command_that_restores_it(
    tmp_path, monkeypatch, capsys
):
    mlflow = pytest.importorskip("mlflow", reason="the extra mlflow is not installed")
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    uri = (tmp_path / "store").as_uri()
    client, writer = (
        mlflow.MlflowClient(tracking_uri=uri),
        jd.writers.mlflow(experiment="tests", tracking_uri=uri),
    )
    number = client.create_experiment("tests")
    client.delete_experiment(number)
    (tmp_path / "run").mkdir()
    record(tmp_path / "run", [1, 2], writer)
    line = capsys.readouterr().err
    assert "experiment 'tests' was deleted" in line
    assert f"mlflow experiments restore --experiment-id {number}" in line
    client.restore_experiment(number)
    record(tmp_path / "run", [3], writer, begin=2)
    run, history = in_mlflow(uri, "loss")
    assert history == recorded(tmp_path / "run", "loss")
    client.delete_run(run.info.run_id)
    capsys.readouterr()
    record(tmp_path / "run", [4], writer, begin=3)
    assert f"mlflow runs restore --run-id {run.info.run_id}" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.processes
def test_wandb_and_mlflow_have_every_record_once_after_a_kill_between_saves_and_one_in_a_save(
    tmp_path, monkeypatch
):
    for package in ("wandb", "mlflow"):
        pytest.importorskip(package, reason=f"the extra {package} is not installed")
    uri = (tmp_path / "store").as_uri()
    writers = f"""        report_every=1,
        writers=(
            jd.writers.wandb(project="tests"),
            jd.writers.mlflow(experiment="tests", tracking_uri="{uri}"),
        ),
"""
    config = tmp_path / "killed.py"
    config.write_text(runs.SMALL.replace("        writers=(),\n", writers))
    plan = "kill:0@step=25,kill:0@save=28/1"
    services = {"WANDB_MODE": "offline", "MLFLOW_ALLOW_FILE_STORE": "true"}
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")  # to read it
    started = runs.launch(str(config), tmp_path / "run", processes=1, plan=plan, **services)
    code, _, err = runs.ended(started)
    assert code == 0, err
    assert err.count("died of SIGKILL") == 2
    assert "is disabled" not in err
    entries, ids = in_wandb(tmp_path / "run")
    assert len(ids) == 1
    assert entries == recorded(tmp_path / "run", "loss")
    for name in ("loss", "gradient_norm", "test/accuracy"):
        assert in_mlflow(uri, name)[1] == recorded(tmp_path / "run", name)


def cut_and_go_on(folder, writer):
    """A run of twelve steps that is killed after nine, with seven saved, and that goes on."""
    made = read(runs.small(folder), keywords={"steps": 12}).experiment
    made = dataclasses.replace(made, writers=(writer,), report_every=1)

    class Failing:
        workers = made.workers

        def batch(self, step):
            if step == 9:
                raise Killed
            return made.task.stream.batch(step)

    cut = dataclasses.replace(made, task=made.task._replace(stream=Failing()))
    with pytest.raises(Killed):
        jd.train(cut, folder / "run", log=lambda line: None)
    with pytest.warns(jd.ResultWarning, match="the code of the stream"):
        assert jd.train(made, folder / "run", resume="force", log=lambda line: None).finished
