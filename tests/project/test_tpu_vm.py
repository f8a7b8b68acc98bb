"""The script for TPU VMs as text: it prints what a shell would run, and runs nothing when told not to."""

import re
import shlex
import subprocess

import pytest
import runs
import tpu_vm
from tpu_launcher import checks

from jaxdist.cli import main

SCRIPT = runs.ROOT / "examples" / "tpu_vm.py"
PAGE = SCRIPT.with_suffix(".md")
GIVEN = [
    "--workdir", "gs://BUCKET/demo", "--name", "demo", "--zone", "europe-west4-b",
    "--accelerator", "v5litepod-8", "--runtime", "v2-alpha-tpuv5-lite",
]  # fmt: skip


@pytest.fixture
def script(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(checks, "check_job_options", lambda options: None)

    def never(*arguments, **keywords):
        raise AssertionError(f"ran {arguments}")

    monkeypatch.setattr(subprocess, "Popen", never)
    return tpu_vm


def printed(script, capsys, *more, given=GIVEN):
    assert script.main([*given, "--dry-run", *more]) == 0
    lines = capsys.readouterr().out.splitlines()
    stages = [line for line in lines if re.fullmatch(r"# \w+", line)]
    return stages, [shlex.split(line) for line in lines if not line.startswith("#")]


def remote_commands(commands):
    return [x[-1].removeprefix("--command=") for x in commands if x[-1].startswith("--command=")]


def job_in(commands):
    """The words of the job that these calls of gcloud start."""
    (start,) = (
        x for x in remote_commands(commands) if x.startswith("python3 jaxdist-job.py start")
    )
    return shlex.split(start)[7:]


def test_a_dry_run_prints_every_command_and_runs_none(script, capsys):
    stages, commands = printed(script, capsys)
    assert stages == [
        "# create",
        "# wait",
        "# install",
        "# train",
        "# fetch",
        "# delete",
        "# fetch",
    ]
    assert commands[1] == [
        "gcloud", "compute", "tpus", "queued-resources", "create", "demo", "--node-id=demo",
        "--zone=europe-west4-b", "--accelerator-type=v5litepod-8",
        "--runtime-version=v2-alpha-tpuv5-lite", "--labels=created-by=jaxdist", "--valid-until-duration=6h",
    ]  # fmt: skip
    installation = "pip install --quiet -c constraints.txt -e '.[tpu,stores,pretrained]' gcsfs"
    assert any(f"{installation} && " in x for x in remote_commands(commands))
    assert job_in(commands) == ["jaxdist", "train", "configs/digits_gossip.py", *GIVEN[:2]]
    *of_tpu, make, fetch = commands
    assert all("--zone=europe-west4-b" in x for x in of_tpu)
    assert all("--worker=all" in x for x in of_tpu if x[3] == "tpu-vm")
    assert make == ["mkdir", "-p", "runs"]
    assert fetch == ["gcloud", "storage", "cp", "--recursive", "gs://BUCKET/demo", "runs"]


def test_a_run_without_a_bucket_is_copied_from_the_vm_before_that_is_deleted(script, capsys):
    stages, commands = printed(script, capsys, "--stages", "delete", "fetch", given=GIVEN[2:])
    assert stages == ["# fetch", "# delete"]
    assert commands[-2][4:7] == ["scp", "demo:jaxdist-checkout/runs/tpu", "runs"]
    assert "--worker=0" in commands[-2]


@pytest.mark.parametrize(
    ("options", "job"),
    [
        (["--doctor"], "jaxdist doctor --train --checkpoints gs://BUCKET/demo"),
        (["--script", "examples/quickstart.py", "--", "-x"], "python examples/quickstart.py -x"),
    ],
)  # fmt: skip
def test_the_job_may_be_a_script_or_the_doctor(script, capsys, options, job):
    assert job_in(printed(script, capsys, *options)[1]) == job.split()


def test_spot_and_a_project_are_asked_for(script, capsys):
    _, commands = printed(script, capsys, "--spot", "--project", "p", "--stages", "create")
    assert {"--spot", "--project=p"} <= {*commands[-1]}


def on_the_page():
    """The arguments of each call of the script on its page."""
    calls = re.findall(r"```bash\npython examples/tpu_vm.py(.*?)```", PAGE.read_text(), re.S)
    return [shlex.split(call.replace("\\\n", " ")) for call in calls]


def assert_fine_tunes_on_two_slices(commands, job):
    """These calls of gcloud run the command of the guide on all hosts, after they have its data and extra."""
    guide = (
        (runs.ROOT / "docs/reference/multi_host_reference.md")
        .read_text()
        .split("## Two TPU slices")[1]
    )
    guide = guide.replace("\\\n", "")
    config, *options = re.search(r"^jaxdist train (.*) --workdir", guide, re.M)[1].split()
    assert [*job[:4], *job[5:]] == ["jaxdist", "train", config, "--workdir", *options]

    queued = [x[4:] for x in commands if x[:4] == ["gcloud", "compute", "tpus", "queued-resources"]]
    (create,) = (x for x in queued if x[0] == "create")
    assert {"--node-count=2", "--accelerator-type=v5litepod-16"} <= {*create}
    assert not any(word.startswith("--node-id") for word in create)  # gcloud takes only one of both
    assert all({"--node=all", "--worker=all"} <= {*x} for x in queued if x[0] in ("ssh", "scp"))
    assert any(",pretrained]" in x for x in remote_commands(queued))
    data = options[options.index("--file") + 1]
    targets = [x[6].removesuffix(":jaxdist-checkout/") for x in commands if x[4:6] == ["scp", data]]
    assert targets == ["chat-0", "chat-1"]
    assert queued[-1][0] == "delete"


def test_the_page_says_what_is_not_tested_and_its_script_fine_tunes_on_two_slices(script, capsys):
    assert "None of this was run" in PAGE.read_text()
    example, two_slices, _ = on_the_page()
    _, commands = printed(script, capsys, given=example)
    assert job_in(commands) == ["python", "examples/quickstart.py"]
    assert script.main(two_slices) == 0
    commands = [shlex.split(x, comments=True) for x in capsys.readouterr().out.splitlines()]
    commands = [*filter(None, commands)]
    assert_fine_tunes_on_two_slices(commands, job_in(commands))


def test_the_page_streams_imagenet_from_a_bucket(script, capsys):
    _, commands = printed(script, capsys, given=on_the_page()[-1])
    job = job_in(commands)
    assert job[:3] == ["jaxdist", "train", "configs/vision_imagenet.py"]
    assert "--data-dir gs://BUCKET/tensorflow_datasets --streaming" in " ".join(job)


def test_the_page_begins_with_three_commands_for_a_vm_that_exists(tmp_path):
    stubs = r"""NAME=a ZONE=b URL=c; gcloud() { printf '%s\0' "$@"; printf '\0'; }; """
    code = stubs + re.search(r"```bash\n(.*?)```", PAGE.read_text(), re.S)[1]
    calls = subprocess.check_output(["bash", "-euc", code], cwd=tmp_path, text=True).split("\0\0")
    commands = [call.split("\0") for call in calls if call]
    assert all("--worker=all" in x for x in commands[:2])
    install, doctor = remote_commands(commands)
    assert "jaxdist[tpu,stores] @ git+c" in shlex.split(install)
    assert doctor.endswith("/jaxdist doctor --train --speed --report report.md")
    assert commands[2][3:5] == ["scp", "a:report.md"]


def test_launch_addresses_several_slices_like_the_script(script, capsys):
    _, commands = printed(script, capsys, "--slices", "2", "--stages", "train")
    launch = ["launch", "--on", "tpu-vm", "--dry-run", "--slices", "2", *GIVEN[2:6], "--"]
    assert main.main([*launch, "train", "configs/digits_gossip.py", *GIVEN[:2]]) == 0
    *ssh, _ = shlex.split(capsys.readouterr().out)
    assert ssh == commands[-1][: len(ssh)]
    assert "--batch-size=all" in ssh


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (["--slices", "0"], "expected 1 or more"),
        (["--slices", "2", "--workdir", "runs/a"], "share no disk"),
        (["--accelerator", "v4-16", "--workdir", "runs/a"], "share no disk"),
        (["--accelerator", "v6e-16", "--workdir", "/scratch/run"], "share no disk"),
        (["--data", "missing.jsonl"], "expected a file or a folder"),
        (["--script", "missing.py"], "expected a Python file"),
        (["--dry-run", "--data", "en/train.txt", "de/train.txt"], "both would have the same name"),
        (["--accelerator", "v6e-8"], "write --runtime v2-alpha-tpuv6e"),
        (["--hf-token"], "there is no token here"),
        (["--", "--workdir", "runs/a"], "write it before --"),
    ],
)
def test_mistakes_are_rejected_before_a_tpu_is_created(script, options, words, monkeypatch):
    monkeypatch.delenv("HF_TOKEN", raising=False)
    monkeypatch.setenv("HF_TOKEN_PATH", "missing")
    with pytest.raises(SystemExit, match=words):
        script.main([*GIVEN, *options])


def test_a_local_path_that_the_hosts_lack_is_reported(script, tmp_path, capsys):
    (file := tmp_path / "chats.jsonl").touch()
    with pytest.raises(SystemExit, match=f"write {tmp_path.name}/chats.jsonl"):
        script.main([*GIVEN, "--dry-run", "--data", str(tmp_path), "--", f"--file={file}"])
    script.main([*GIVEN, "--dry-run", "--data", str(file), "--", "--file", file.name])
    assert not capsys.readouterr().err
    script.main([*GIVEN, "--dry-run", "--", "--file", str(file)])
    assert f"write --data {file} before --" in capsys.readouterr().err


def test_a_spot_tpu_without_a_bucket_gets_a_warning(script, capsys):
    script.main([*GIVEN, "--spot", "--dry-run"])
    assert not capsys.readouterr().err
    script.main([*GIVEN[2:], "--spot", "--dry-run"])
    assert "a preemption deletes the disks" in capsys.readouterr().err


def test_further_flags_reach_their_commands_of_gcloud(script, capsys):
    flags = "--create-flags=--labels team=a --reserved --valid-until-duration=2d"
    options = [flags, "--ssh-flags=--tunnel-through-iap", "--track", "alpha"]
    _, commands = printed(script, capsys, *options, given=GIVEN[2:])
    assert commands[1][-3:] == [
        "--labels=created-by=jaxdist,team=a",
        "--reserved",
        "--valid-until-duration=2d",
    ]
    for command in (x for x in commands if x[0] == "gcloud"):
        assert command[1] == "alpha"
        assert ("--tunnel-through-iap" in command) == (command[5] in ("ssh", "scp"))


@pytest.mark.slow
@pytest.mark.essential
def test_the_options_of_a_config_are_checked_without_building_it(tmp_path, capsys):
    config = tmp_path / "mine.py"
    config.write_text("def experiment(*, steps: int = 1):\n    raise SystemExit('built')\n")
    command = [*GIVEN, "--config", str(config), "--dry-run", "--"]
    with pytest.raises(SystemExit, match="--stpes"):
        tpu_vm.main([*command, "--stpes", "3"])
    assert not capsys.readouterr().out
    assert tpu_vm.main([*command, "--steps", "3", "--resume", "must", "--save-every", "2"]) == 0
    assert not capsys.readouterr().err

    config.write_text("import only_on_the_hosts")
    assert tpu_vm.main([*command, "--steps", "3"]) == 0
    assert "cannot be checked here" in capsys.readouterr().err
