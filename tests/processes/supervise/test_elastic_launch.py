"""Elastic jobs: launchers are killed, leave and join, and the run goes on and records the same losses."""

import os
import signal

import pytest
import runs

pytestmark = [pytest.mark.processes, pytest.mark.slow]
SLOWLY = ("--steps", "5000", "--slow", "0.1")


@pytest.fixture(scope="module")
def calm(tmp_path_factory):
    """A run of a single process that nobody disturbs: its config, and its losses."""
    folder = tmp_path_factory.mktemp("calm")
    assert "reproducible=True" in runs.REPRODUCIBLE
    config = folder / "config.py"
    config.write_text(runs.REPRODUCIBLE)
    process = runs.launch(str(config), folder / "run", "--steps", "300", processes=1, restarts=3)
    code, _, err = runs.ended(process)
    assert code == 0, err
    return str(config), [line["loss"] for line in runs.lines(folder / "run")]


def join(config, folder, *arguments, processes=1, least=1, most=3, plan=""):
    """One of the launchers of a job."""
    numbers = ("--processes", str(processes), "--min", str(least), "--max", str(most))
    faults = {"JAXDIST_TEST_FAULTS": "1", "JAXDIST_FAULT_PLAN": plan}
    command = ("--", "train", config, "--workdir", str(folder), *(arguments or SLOWLY))
    return runs.start("launch", *numbers, *command, **faults)


def sizes(folder):
    """The numbers of processes of all attempts."""
    return [event["processes"] for event in runs.events(folder) if event["event"] == "start"]


def stopped(folder, *launchers):
    """Asks all launchers to stop, after some steps; returns what they printed."""
    runs.until(lambda: len(runs.lines(folder)) > 10)
    for process in launchers:
        process.send_signal(signal.SIGTERM)
    ends = [runs.ended(process) for process in launchers]
    assert [code for code, _, _ in ends] == [75] * len(launchers), ends
    return [out + err for _, out, err in ends]


def same_losses(calm, folder):
    """Whether a run that was stopped has the losses of the undisturbed one."""
    losses = [line["loss"] for line in runs.lines(folder)]
    assert losses == calm[1][: len(losses)]
    return True


@pytest.mark.essential
def test_a_job_continues_with_the_launchers_that_are_left_and_grows_again(calm, tmp_path):
    config, folder = calm[0], tmp_path / "run"
    first, second = join(config, folder), join(config, folder, processes=2)
    number = runs.stepping(folder, 3)
    second.kill()
    number = runs.stepping(folder, 1, after=number)
    third = join(config, folder, processes=2)
    runs.stepping(folder, 3, after=number)
    assert runs.status_rows(folder)["processes"] == "3 of 3, at most 3"
    stopped(folder, first, third)
    assert sizes(folder)[-3:] == [3, 1, 3]
    assert f"lost process {second.pid} on " in runs.status_rows(folder)["  because"]
    assert same_losses(calm, folder)


def test_another_launcher_leads_when_the_leader_is_killed(calm, tmp_path):
    config, folder = calm[0], tmp_path / "run"
    first, second = join(config, folder), join(config, folder)
    number = runs.stepping(folder, 2)
    (leader,) = {event["pid"] for event in runs.events(folder)}
    killed, left = (first, second) if first.pid == leader else (second, first)
    assert killed.pid == leader
    killed.kill()
    assert runs.stepping(folder, 1, after=number) == number + 1
    stopped(folder, left)
    assert [(e["event"], e["pid"]) for e in runs.events(folder)[-4:]] == [
        ("start", leader),
        ("failed", left.pid),
        ("start", left.pid),
        ("stopped", left.pid),
    ]
    assert same_losses(calm, folder)


def test_a_launcher_that_is_asked_to_stop_leaves_after_a_save(calm, tmp_path):
    config, folder = calm[0], tmp_path / "run"
    first, second = join(config, folder), join(config, folder)
    number = runs.stepping(folder, 2)
    step = len(runs.lines(folder))
    # On a busy host the job may have begun with one launcher, and stopped to take in the other.
    earlier_events = len(runs.events(folder))
    first.send_signal(signal.SIGTERM)
    code, _, err = runs.ended(first)
    assert code == 75, err
    runs.stepping(folder, 1, after=number)
    saved = [x for x in runs.events(folder)[earlier_events:] if x["event"] == "stopped"]
    assert [f"process {first.pid} on " in event["cause"] for event in saved] == [True]
    assert saved[0]["step"] >= step
    stopped(folder, second)
    assert same_losses(calm, folder)


def test_below_the_minimum_size_a_job_waits_for_others(calm, tmp_path):
    config, folder = calm[0], tmp_path / "run"
    first = join(config, folder, least=2)
    runs.until(lambda: (folder / "status" / "supervisor.jsonl").exists())
    waits = runs.until(lambda: runs.events(folder)[-1])
    assert (waits["event"], waits["cause"]) == ("waiting", "1 of at least 2 processes")
    second = join(config, folder, least=2)
    number = runs.stepping(folder, 2)
    second.kill()
    runs.until(lambda: runs.events(folder)[-1]["event"] == "waiting")
    assert runs.status_rows(folder)["phase"] == "waiting for the restart"
    second = join(config, folder, least=2)
    runs.stepping(folder, 2, after=number)
    stopped(folder, first, second)
    assert same_losses(calm, folder)


def test_a_process_that_dies_again_and_again_is_left_out(calm, tmp_path):
    config, folder = calm[0], tmp_path / "run"
    plan = ",".join(f"kill:1@init=0/{attempt}" for attempt in range(3))
    process = join(config, folder, "--steps", "20", processes=2, most=2, plan=plan)
    code, _, err = runs.ended(process)
    assert code == 0, err
    assert sizes(folder) == [2, 2, 2, 1]
    assert "1 instead of 2 processes: process 1 died of SIGKILL again and again" in err
    assert same_losses(calm, folder)


def test_a_job_uses_a_number_of_processes_that_fits_its_workers(tmp_path):
    config, folder = tmp_path / "config.py", tmp_path / "run"
    config.write_text(runs.REPRODUCIBLE)
    given = ("--steps", "5", "--workers")
    process = join(str(config), folder, *given, "4", processes=3)
    code, _, err = runs.ended(process)
    assert code == 0, err
    assert sizes(folder) == [3, 2]
    assert "4 workers cannot be laid out on 3 processes; restart 1" in err
    process = join(str(config), tmp_path / "none", *given, "5", least=2, processes=3)
    code, _, err = runs.ended(process)
    assert code == 2, err
    assert "write --min 1" in err.splitlines()[-1]


def test_an_error_of_the_program_ends_a_job_as_without_these_options(calm, tmp_path):
    config, folder = calm[0], tmp_path / "run"
    first = join(config, folder, plan="raise:0@data=9/*,raise:1@data=9/*")
    second = join(config, folder, plan="raise:0@data=9/*,raise:1@data=9/*")
    ends = [runs.ended(process) for process in (first, second)]
    assert [code for code, _, _ in ends] == [70, 70], ends
    assert any("given up: the same error at the same step twice" in err for _, _, err in ends)


def test_only_launchers_with_the_same_numbers_share_a_folder(calm, tmp_path):
    config, folder = calm[0], tmp_path / "run"
    first = join(config, folder)
    runs.stepping(folder, 1)
    code, _, err = runs.ended(join(config, folder, most=2))
    assert (code, "has --min 1 --max 3; write these" in err) == (2, True), err
    code, _, err = runs.ended(runs.launch(config, folder))
    assert (code, f"has a supervisor: process {first.pid} on " in err) == (2, True), err
    stopped(folder, first)
    plain = runs.launch(config, folder, *SLOWLY, restarts=3)
    runs.stepping(folder, 2)
    code, _, err = runs.ended(join(config, folder))
    assert (code, f"has a supervisor: process {plain.pid} on " in err) == (2, True), err
    os.killpg(plain.pid, signal.SIGTERM)
    assert runs.ended(plain)[0] == 75


def test_a_launcher_with_another_option_is_rejected_and_disturbs_nothing(calm, tmp_path):
    config, folder = calm[0], tmp_path / "run"
    first = join(config, folder)
    runs.stepping(folder, 1)
    code, _, err = runs.ended(join(config, folder, "--steps=5000", "--slow", "0.2"))
    assert code == 2
    assert "continues without this launcher: --slow is 0.1 there and 0.2 here;" in err
    stopped(folder, first)
    assert sizes(folder) == [1]
