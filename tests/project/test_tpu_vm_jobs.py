"""The script for TPU VMs really runs its jobs, on a stand-in for gcloud, and survives a lost connection."""

import json
import os
import signal
import subprocess
import sys

import pytest
import runs
import tpu_vm
from stand_ins import gcloud
from tpu_launcher import pipeline

SCRIPT = runs.ROOT / "examples" / "tpu_vm.py"
TPU = ["--name", "demo", "--zone", "here", "--runtime", "image"]
ONE_HOST, TWO_HOSTS = ["--accelerator", "v5litepod-8"], ["--accelerator", "v5litepod-16"]
# It counts its starts, and then waits for the test.
JOB = """
import os, pathlib, sys, time
from neighbor import GREETING

control, host = pathlib.Path(sys.argv[1]), os.environ["HOSTNAME"]
with (control / "starts").open("a") as starts:
    print(host, file=starts)
print(GREETING, "from", host, sys.argv[2:], os.environ.get("HF_TOKEN", "")[::-1])
if (control / f"fail on {host}").exists():
    sys.exit(7)
while (control / "wait").exists():
    time.sleep(0.05)
pathlib.Path("result.txt").write_text(f"{GREETING} {host}")
print("done", end="")
"""
pytestmark = [pytest.mark.medium, pytest.mark.processes]


@pytest.fixture
def cloud(tmp_path, monkeypatch):
    """The folder of the stand-in's state. The working directory has the user's script."""
    state = tmp_path / "cloud"
    (tmp_path / "job.py").write_text(JOB)
    (tmp_path / "neighbor.py").write_text("GREETING = 'hello'")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{gcloud.install(state)}:{os.environ['PATH']}")
    yield state
    gcloud.kill_jobs(state)


@pytest.fixture
def script(monkeypatch):
    monkeypatch.setattr(pipeline, "POLL_SECONDS", 0)
    monkeypatch.setattr(pipeline, "FAILURE_SECONDS", 0)
    # Most jobs need nothing of the checkout, which takes a second to send.
    list_files = pipeline.list_files_to_send
    monkeypatch.setattr(
        pipeline,
        "list_files_to_send",
        lambda options: {k: x for k, x in list_files(options).items() if k.startswith("user/")},
    )
    return tpu_vm


def job_command(cloud, *options, hosts=TWO_HOSTS, words=()):
    return [*TPU, *hosts, "--script", "job.py", *options, "--", str(cloud), *words]


def starts(cloud):
    return sorted((cloud / "starts").read_text().split()) if (cloud / "starts").exists() else []


def start_and_lose_laptop(cloud, script, monkeypatch, command):
    """Runs a command until both hosts have begun its job, which then waits."""
    (cloud / "wait").touch()

    def sleep(self, job_id):
        runs.until(lambda: len(starts(cloud)) == 2)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(script.Pipeline, "_follow", sleep)
        assert script.main(command) == 130


@pytest.mark.parametrize("hosts", [TWO_HOSTS, [*ONE_HOST, "--slices", "2"]])
def test_a_script_runs_once_on_each_host_although_gcloud_repeats_its_commands(
    cloud, script, capfd, tmp_path, hosts
):
    (cloud / "drop").write_text("flock\njob.py start\njob.py follow\n")
    (cloud / "states").write_text("WAITING_FOR_RESOURCES\nACTIVE\n")
    awkward = "it's; $HOME  && x"
    assert script.main(job_command(cloud, hosts=hosts, words=[awkward])) == 0

    names = starts(cloud)
    assert len(names) == len({*names}) == 2
    shown = capfd.readouterr().out.splitlines()
    kept = (tmp_path / "runs" / "demo.log").read_text().splitlines()
    for lines in shown, kept:
        assert [lines.count(f"hello from {name} {[awkward]} ") for name in names] == [1, 1]
        assert lines.count("done") == 2
    results = sorted((tmp_path / "runs").glob("demo_outputs/*/*"))
    assert [file.read_text() for file in results] == [f"hello {name}" for name in names]
    assert not (cloud / "tpu.json").exists()


@pytest.mark.parametrize("has_ended", [False, True])
def test_the_same_command_attaches_and_changes_nothing_on_the_hosts(
    cloud, script, monkeypatch, capfd, has_ended
):
    start_and_lose_laptop(cloud, script, monkeypatch, job_command(cloud))
    calls_before = len(gcloud.read_calls(cloud))
    follow = script.Pipeline._follow

    def release_and_follow(self, job_id):
        (cloud / "wait").unlink(missing_ok=True)
        follow(self, job_id)

    monkeypatch.setattr(script.Pipeline, "_follow", release_and_follow)
    if has_ended:
        (cloud / "wait").unlink()
        runs.until(lambda: len([*cloud.glob("hosts/*/jaxdist-jobs/current/exit_code")]) == 2)
    assert script.main(job_command(cloud)) == 0

    assert starts(cloud) == ["demo-w-0", "demo-w-1"]
    assert capfd.readouterr().out.splitlines().count("done") == 2
    later_calls = json.dumps(gcloud.read_calls(cloud)[calls_before:])
    assert not any(word in later_calls for word in ('"create"', "pip install", "tar "))


@pytest.mark.slow
def test_another_command_is_rejected_until_the_job_is_stopped(cloud, script, monkeypatch, capfd):
    start_and_lose_laptop(cloud, script, monkeypatch, job_command(cloud))
    changed = job_command(cloud, words=["--rate=2"])
    assert script.main(changed) == 1
    assert "the TPU is running another command" in capfd.readouterr().err
    assert len(starts(cloud)) == 2

    assert script.main(job_command(cloud, "--stages", "stop")) == 0
    (cloud / "wait").unlink()
    assert script.main(changed) == 0
    assert "hello from demo-w-1 ['--rate=2']" in capfd.readouterr().out


@pytest.mark.slow
def test_an_edited_file_is_sent_and_the_earlier_result_moves_aside(cloud, script, tmp_path):
    keep_tpu = ["--stages", "create", "install", "train", "fetch"]
    assert script.main(job_command(cloud, *keep_tpu, hosts=ONE_HOST)) == 0
    (tmp_path / "neighbor.py").write_text("GREETING = 'good day'")
    assert script.main(job_command(cloud, "--stages", "train", "fetch", hosts=ONE_HOST)) == 0
    results = {x.parent.name: x.read_text() for x in tmp_path.glob("runs/demo_outputs*/*")}
    assert results == {"demo_outputs": "good day demo-w-0", "demo_outputs.1": "hello demo-w-0"}


@pytest.mark.slow
def test_a_failed_host_stops_the_others_and_the_same_command_starts_again(cloud, script, capfd):
    (cloud / "wait").touch()
    (cloud / "fail on demo-w-1").touch()
    assert script.main(job_command(cloud)) == 7
    errors = capfd.readouterr().err
    assert "failed with code 7 on demo-w-1" in errors
    assert "costs money until you run this command with --stages fetch delete" in errors

    (cloud / "wait").unlink()
    (cloud / "fail on demo-w-1").unlink()
    assert script.main(job_command(cloud)) == 0
    assert starts(cloud).count("demo-w-1") == 2


@pytest.mark.slow
def test_a_preemption_ends_the_waiting(cloud, script, monkeypatch, capfd):
    follow = script.Pipeline._follow

    def preempt_and_follow(self, job_id):
        (cloud / "states").write_text("SUSPENDED\n")
        follow(self, job_id)

    monkeypatch.setattr(script.Pipeline, "_follow", preempt_and_follow)
    assert script.main(job_command(cloud, hosts=ONE_HOST)) == 1
    assert "the TPU is SUSPENDED" in capfd.readouterr().err


def test_the_token_reaches_the_job_but_no_command_line_and_stays_on_no_disk(
    cloud, script, monkeypatch, capfd
):
    monkeypatch.setenv("HF_TOKEN", "hf_secret")
    stages = ["--stages", "create", "install", "train"]
    assert script.main(job_command(cloud, "--hf-token", *stages)) == 0
    shown = capfd.readouterr().out
    assert shown.count("terces_fh") == 2
    assert "hf_secret" not in shown
    assert not [x for x in cloud.rglob("*") if x.is_file() and b"hf_secret" in x.read_bytes()]


def test_the_chips_are_released_before_a_bucket_is_fetched(cloud, script, tmp_path):
    (cloud / "buckets" / "b" / "run").mkdir(parents=True)
    (cloud / "buckets" / "b" / "run" / "metrics.jsonl").touch()
    assert script.main(job_command(cloud, "--workdir", "gs://b/run/", hosts=ONE_HOST)) == 0
    *_, delete, fetch = gcloud.read_calls(cloud)
    assert (delete[3], fetch[:2]) == ("delete", ["storage", "cp"])
    assert (tmp_path / "runs" / "run" / "metrics.jsonl").exists()


@pytest.mark.slow
def test_a_tpu_of_another_kind_or_of_somebody_else_is_neither_used_nor_deleted(
    cloud, script, capfd
):
    assert script.main(job_command(cloud, "--stages", "create")) == 0
    assert script.main(job_command(cloud, hosts=ONE_HOST)) == 1
    assert "exists as 1 x v5litepod-16 with image, not as" in capfd.readouterr().err
    description = (cloud / "tpu.json").read_text()
    (cloud / "tpu.json").write_text(description.replace("jaxdist", "hand"))
    assert script.main(job_command(cloud)) == 1
    assert "this script has not created it" in capfd.readouterr().err
    assert (cloud / "tpu.json").exists()


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.fresh_interpreter
def test_a_config_trains_on_two_hosts_while_the_script_is_killed(cloud, tmp_path):
    shared = tmp_path / "mounted" / "run"
    command = [sys.executable, SCRIPT, *TPU, *TWO_HOSTS, "--workdir", shared]
    command += ["--config", runs.small(tmp_path), "--stages"]
    stages = ["install", "train", "fetch", "delete", "--", "--steps", "20"]
    environment = runs.environment()
    del environment["PYTHONPATH"]
    subprocess.run([*command, "create"], check=True)

    first = subprocess.Popen([*command, *stages], env=environment, process_group=0)
    runs.STARTED.append(first)
    runs.until(lambda: len([*cloud.glob("hosts/*/jaxdist-jobs/current/pid")]) == 2, job=first)
    os.killpg(first.pid, signal.SIGKILL)
    first.wait()
    second = subprocess.run([*command, *stages], env=environment, capture_output=True, text=True)

    assert second.returncode == 0, second.stdout + second.stderr
    assert second.stdout.count("run folder") == 1
    assert runs.lines(tmp_path / "runs" / "run")[-1]["step"] == 20


@pytest.mark.slow
def test_a_finished_job_is_fetched_before_changed_files_start_another(
    cloud, script, monkeypatch, capfd, tmp_path
):
    start_and_lose_laptop(cloud, script, monkeypatch, job_command(cloud))
    (cloud / "wait").unlink()
    runs.until(lambda: len([*cloud.glob("hosts/*/jaxdist-jobs/current/exit_code")]) == 2)
    (tmp_path / "plot.py").touch()
    assert script.main(job_command(cloud)) == 1
    assert "your files have changed since it began: get its results" in capfd.readouterr().err
    assert len(starts(cloud)) == 2

    assert script.main(job_command(cloud, "--stages", "fetch")) == 0
    assert (tmp_path / "runs" / "demo.log").read_text().splitlines().count("done") == 2
    assert script.main(job_command(cloud)) == 0
    assert len(starts(cloud)) == 4


PROJECT = """
import os, pathlib, shutil, sys
from models.small import WIDTH

data = pathlib.Path(__file__).parent / "data"
print("found", WIDTH, sorted(os.listdir(data)))
if not (data / "checkpoint").exists():
    (data / "checkpoint").touch()
    sys.exit(1)
shutil.copy2("data/new.txt", "copy.txt")
os.symlink("data", "latest")
"""


@pytest.mark.slow
def test_a_project_keeps_its_layout_and_what_its_job_has_written(cloud, script, capfd, tmp_path):
    files = {"job.py": PROJECT, "models/small.py": "WIDTH = 3", "data/old.txt": ""}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    command = job_command(cloud, "--data", "data", hosts=ONE_HOST)
    assert script.main(command) == 1
    (tmp_path / "data" / "old.txt").rename(tmp_path / "data" / "new.txt")
    assert script.main(command) == 0

    shown = capfd.readouterr().out
    assert "found 3 ['checkpoint', 'new.txt']" in shown
    assert "The link latest -> data is not fetched." in shown
    outputs = tmp_path / "runs" / "demo_outputs"
    fetched = [str(x.relative_to(outputs)) for x in outputs.rglob("*") if x.is_file()]
    assert sorted(fetched) == ["copy.txt", "data/checkpoint"]


def test_a_bucket_is_fetched_after_the_tpu_is_gone(cloud, script, tmp_path):
    (cloud / "buckets" / "b" / "run").mkdir(parents=True)
    assert script.main(job_command(cloud, "--workdir", "gs://b/run", "--stages", "fetch")) == 0
    assert (tmp_path / "runs" / "run").is_dir()


@pytest.mark.slow
def test_data_replace_what_a_failed_job_has_written_only_on_request(cloud, script, capfd, tmp_path):
    program = "file = pathlib.Path('step'); file.write_text(file.read_text() + '+'); print(file.read_text())"
    (tmp_path / "job.py").write_text(f"import pathlib; {program}; exit(1)")
    (tmp_path / "step").write_text("step ")

    def run(*stages):
        script.main(job_command(cloud, "--data", "step", *stages, hosts=ONE_HOST))
        out, err = capfd.readouterr()
        return [line for line in out.splitlines() if line.startswith("step ")], err

    assert run()[0] == ["step +"]
    steps, errors = run()
    assert not steps
    assert "has written step, which your copy in --data would replace" in errors
    assert run("--stages", "train")[0] == ["step ++"]
    run("--stages", "data")
    assert run()[0] == ["step +"]


@pytest.mark.parametrize("word", ["tar ", pytest.param("job.py start", marks=pytest.mark.slow)])
def test_a_slice_that_gcloud_skips_is_noticed_and_the_same_command_continues(
    cloud, script, capfd, word
):
    (cloud / "skip").write_text(word)
    command = job_command(cloud, "--slices", "2", hosts=ONE_HOST)
    assert script.main(command) == 1
    assert "only 1 of 2 hosts have answered" in capfd.readouterr().err
    assert (cloud / "tpu.json").exists()
    assert script.main(command) == 0
    assert starts(cloud) == ["demo-0-w-0", "demo-1-w-0"]


@pytest.mark.slow
def test_a_job_has_a_compilation_cache(cloud, script, capfd, tmp_path):
    (tmp_path / "job.py").write_text("import os; print(os.environ['JAX_COMPILATION_CACHE_DIR'])")
    assert script.main(job_command(cloud, hosts=ONE_HOST)) == 0
    assert f"{cloud}/hosts/demo-w-0/jaxdist-compiled" in capfd.readouterr().out.splitlines()


@pytest.mark.slow
def test_a_running_job_is_stopped_and_fetched_before_its_tpu_is_deleted(
    cloud, script, monkeypatch, tmp_path
):
    (tmp_path / "job.py").write_text(
        "import subprocess, sys; subprocess.run([sys.executable, 'child.py', *sys.argv[1:]])"
    )
    (tmp_path / "child.py").write_text(
        "import signal\n"
        "signal.signal(signal.SIGTERM, lambda *_: [time.sleep(3), open('epoch1.txt', 'w'), sys.exit()])"
        + JOB
    )
    start_and_lose_laptop(cloud, script, monkeypatch, job_command(cloud))
    assert script.main(job_command(cloud, "--stages", "fetch", "delete")) == 0
    assert len([*tmp_path.glob("runs/demo_outputs/*/epoch1.txt")]) == 2
    assert not (cloud / "tpu.json").exists()


@pytest.mark.slow
def test_the_doctors_options_are_checked_first_and_its_report_is_fetched(
    cloud, script, monkeypatch, tmp_path
):
    command = [*TPU, *ONE_HOST, "--doctor", "--"]
    with pytest.raises(SystemExit, match="--sped"):
        script.main([*command, "--sped"])
    assert not (cloud / "tpu.json").exists()

    write_report = ["python", "-c", "open('report.md', 'w').close()"]
    monkeypatch.setattr(pipeline, "make_remote_command", lambda options: write_report)
    assert script.main([*command, "--report", "report.md"]) == 0
    assert (tmp_path / "runs/demo_outputs/report.md").exists()


@pytest.mark.slow
def test_the_same_command_starts_a_stopped_job_again(cloud, script, monkeypatch):
    start_and_lose_laptop(cloud, script, monkeypatch, job_command(cloud))
    assert script.main(job_command(cloud, "--stages", "stop")) == 0
    (cloud / "wait").unlink()
    assert script.main(job_command(cloud)) == 0
    assert len(starts(cloud)) == 4
