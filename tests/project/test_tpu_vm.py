"""The script for TPU VMs as text: it prints what a shell would run, and runs nothing when told not to."""

import importlib.util
import re
import shlex
import subprocess

import pytest
import runs

from jaxdist.cli import main

SCRIPT = runs.ROOT / "examples" / "tpu_vm.py"
PAGE = SCRIPT.with_suffix(".md")
GIVEN = [
    "--workdir", "gs://BUCKET/demo", "--name", "demo", "--zone", "europe-west4-b",
    "--accelerator", "v5litepod-8", "--runtime", "v2-alpha-tpuv5-lite",
]  # fmt: skip


@pytest.fixture
def script(monkeypatch):
    spec = importlib.util.spec_from_file_location("tpu_vm", SCRIPT)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)

    def never(*arguments, **keywords):
        raise AssertionError(f"ran {arguments}")

    monkeypatch.setattr(module.subprocess, "run", never)
    return module


def printed(script, capsys, *more, given=GIVEN):
    assert script.main([*given, "--dry-run", *more]) == 0
    lines = capsys.readouterr().out.splitlines()
    stages = [line for line in lines if line.startswith("#")]
    return stages, [shlex.split(line) for line in lines if not line.startswith("#")]


def test_a_dry_run_prints_every_command_and_runs_none(script, capsys):
    stages, commands = printed(script, capsys)
    assert stages == ["# create", "# wait", "# install", "# train", "# fetch", "# delete"]
    create, wait, pack, copy, install, train, make, fetch, delete = commands
    assert create == [
        "gcloud", "compute", "tpus", "queued-resources", "create", "demo", "--node-id=demo",
        "--zone=europe-west4-b", "--accelerator-type=v5litepod-8",
        "--runtime-version=v2-alpha-tpuv5-lite",
    ]  # fmt: skip
    assert wait[4] == "describe"
    assert pack[:2] == ["git", "archive"]
    assert copy[4:7] == ["scp", "jaxdist-checkout.tar.gz", "demo:"]
    for command in (copy, install, train):
        assert "--worker=all" in command
    assert install[-1].endswith(
        "pip install --quiet -c constraints.txt '.[tpu,stores,pretrained]' gcsfs"
    )
    assert train[-1] == (
        "--command=cd jaxdist-checkout && . .venv/bin/activate && "
        "jaxdist train configs/digits_gossip.py --workdir gs://BUCKET/demo"
    )
    assert make == ["mkdir", "-p", "runs"]
    assert fetch == ["gcloud", "storage", "cp", "--recursive", "gs://BUCKET/demo", "runs"]
    assert delete[4:6] == ["delete", "demo"]
    assert all("--zone=europe-west4-b" in c for c in commands if c not in (pack, make, fetch))


def test_a_run_without_a_bucket_is_on_the_disk_of_the_vm_and_copied_from_there(script, capsys):
    _, (make, fetch) = printed(script, capsys, "--stages", "fetch", given=GIVEN[2:])
    assert make == ["mkdir", "-p", "runs"]
    assert fetch[4:7] == ["scp", "demo:jaxdist-checkout/runs/tpu", "runs"]
    assert "--worker=0" in fetch


def test_arguments_reach_the_remote_shell_as_they_are(script, capsys):
    awkward = ["--learning-rate", "0.05", "--note", "it's; $HOME && x"]
    _, commands = printed(
        script, capsys, "--stages", "train", "--workdir", "/mnt/my runs/a", "--spot", "--project",
        "p", "--", *awkward,
    )  # fmt: skip
    remote = commands[0][-1].removeprefix("--command=").split(" && ", 2)[2]
    assert shlex.split(remote) == [
        "jaxdist", "train", "configs/digits_gossip.py", "--workdir", "/mnt/my runs/a", *awkward,
    ]  # fmt: skip
    assert "--project=p" in commands[0]


def test_spot_is_asked_for_and_stages_keep_their_order(script, capsys):
    stages, commands = printed(script, capsys, "--spot", "--stages", "delete", "create")
    assert stages == ["# create", "# delete"]
    assert commands[0][-1] == "--spot"


def test_a_config_outside_the_checkout_is_rejected(script):
    for config in ("/etc/config.py", "../config.py"):
        with pytest.raises(SystemExit, match="inside the checkout"):
            script.main([*GIVEN, "--dry-run", "--config", config])


def test_a_stage_that_fails_ends_it_and_deletes_nothing(script, capsys, monkeypatch):
    seen = []

    class Ended:
        returncode, stdout = 3, ""

    def run(command, **keywords):
        seen.append(command)
        return Ended

    monkeypatch.setattr(script.subprocess, "run", run)
    assert script.main(GIVEN) == 3
    assert len(seen) == 1
    assert "create failed with code 3; the TPU is not deleted" in capsys.readouterr().err


def test_it_waits_until_the_tpu_is_there(script, monkeypatch, capsys):
    states = iter(["WAITING_FOR_RESOURCES\n", "PROVISIONING\n", "ACTIVE\n"])

    class Answer:
        returncode = 0

        def __init__(self):
            self.stdout = next(states)

    monkeypatch.setattr(script.subprocess, "run", lambda command, **keywords: Answer())
    monkeypatch.setattr(script.time, "sleep", lambda seconds: None)
    assert script.main([*GIVEN, "--stages", "wait"]) == 0
    assert capsys.readouterr().out.splitlines()[-2:] == [
        "# WAITING_FOR_RESOURCES",
        "# PROVISIONING",
    ]
    states = iter(["FAILED\n"])
    assert script.main([*GIVEN, "--stages", "wait"]) == 1


def on_the_page():
    """The arguments of each call of the script on its page."""
    calls = re.findall(r"```bash\npython examples/tpu_vm.py(.*?)```", PAGE.read_text(), re.S)
    return [shlex.split(call.replace("\\\n", " ")) for call in calls]


def assert_fine_tunes_on_two_slices(commands):
    """These calls of gcloud run the command of the guide on all hosts, after they have its data and extra."""
    guide = (runs.ROOT / "docs" / "language_models.md").read_text().split("## Two TPU slices")[1]
    config, *options = re.search(r"^jaxdist train (.*) --workdir", guide, re.M)[1].split()
    queued = [x[4:] for x in commands if x[:4] == ["gcloud", "compute", "tpus", "queued-resources"]]
    assert [x[0] for x in queued] == ["create", "describe", "scp", "ssh", "scp", "ssh", "delete"]
    create, _, copy, install, data, train, _ = queued
    assert {"--node-count=2", "--accelerator-type=v5litepod-16"} <= {*create}
    assert not any(word.startswith("--node-id") for word in create)  # gcloud takes only one of both
    assert all({"--node=all", "--worker=all"} <= {*x} for x in (copy, install, data, train))
    assert ",pretrained]" in install[-1]
    assert data[1:3] == [options[options.index("--file") + 1], "chat:jaxdist-checkout/"]
    assert train[-1].startswith("--command=cd jaxdist-checkout &&")
    remote = train[-1].split("jaxdist train ")[1].split()
    assert [*remote[:2], *remote[3:]] == [config, "--workdir", *options]


def test_the_page_says_what_is_not_tested_and_its_script_fine_tunes_on_two_slices(script, capsys):
    assert "None of this was run" in PAGE.read_text()
    two_slices, one_host = on_the_page()
    assert one_host == [*GIVEN, "--dry-run"]
    assert script.main(two_slices) == 0
    assert_fine_tunes_on_two_slices(map(shlex.split, capsys.readouterr().out.splitlines()))


def test_the_commands_without_the_script_do_the_same(tmp_path):
    section = PAGE.read_text().split("## Without the script")[1]
    stubs = r"""git() { :; }; gcloud() { printf '%s\0' gcloud "$@"; printf '\0'; }; """
    code = stubs + "".join(re.findall(r"```bash\n(.*?)```", section, re.S))
    calls = subprocess.check_output(["bash", "-euc", code], cwd=tmp_path, text=True).split("\0\0")
    assert_fine_tunes_on_two_slices([call.split("\0") for call in calls])


def test_launch_starts_several_slices_like_the_script(script, capsys):
    _, (expected,) = printed(script, capsys, "--slices", "2", "--stages", "train")
    launch = ["launch", "--on", "tpu-vm", "--dry-run", "--slices", "2", *GIVEN[2:6], "--"]
    assert main.main([*launch, "train", "configs/digits_gossip.py", *GIVEN[:2]]) == 0
    assert shlex.split(capsys.readouterr().out) == expected
    assert "--batch-size=all" in expected


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (["--slices", "0"], "expected 1 or more"),
        (["--slices", "2", "--workdir", "runs/a"], "slices share no disk"),
        (["--data", "missing.jsonl"], "expected a file or a folder"),
    ],
)
def test_mistakes_are_rejected_before_a_tpu_is_created(script, options, words):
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
