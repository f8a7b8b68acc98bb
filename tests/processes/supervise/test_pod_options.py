"""The pods of a JobSet get the user's volumes, variables and service account, and the command as written."""

import json
import re
import shlex

import pytest

from jaxdist.cli import main

LAUNCH = ["launch", "--on", "gke-jobset", "--dry-run", "--gpus-per-node", "1"]


def launched(capsys, *options, command=("train", "a.py", "--workdir", "gs://bucket/run")):
    """The pod, and the remarks."""
    assert main.main([*LAUNCH, *options, "--", *command]) == 0
    out, err = capsys.readouterr()
    return json.loads(out)["spec"]["replicatedJobs"][0]["template"]["spec"]["template"]["spec"], err


def expanded(text):
    """What Kubernetes makes of a word, according to its API reference, if every variable is defined."""
    return re.sub(r"\$\$|\$\([^)]*\)", lambda match: "$" if match[0] == "$$" else "value", text)


def test_kubernetes_expands_nothing_in_the_command_and_the_variables(capsys):
    command = ["python", "$(JAX_PROCESS_ID)", "$$", "$$(A)", "$$$(A) $A ${A}", "a=$", "$(\n"]
    options = [word for i, text in enumerate(command) for word in ("--env", f"V{i}={text}")]
    (container,) = launched(capsys, "--volume", "none", *options, command=command)[0]["containers"]
    assert [*map(expanded, container["command"])] == command
    assert [expanded(x["value"]) for x in container["env"] if x["name"][0] == "V"] == command


def test_pods_get_volumes_secrets_and_a_service_account_also_by_the_printed_command(capsys):
    volumes = "--volume=runs:/runs/", "--volume=texts:/data:ro", "--volume=runs:/old runs:ro"
    pod, remarks = launched(capsys, *volumes, "--service-account=trainer", "--secret=tokens")
    (container,) = pod["containers"]
    claims = {x["name"]: x.get("persistentVolumeClaim") for x in pod["volumes"]}
    mounts = {
        x["mountPath"]: (claims[x["name"]], x.get("readOnly")) for x in container["volumeMounts"]
    }
    assert len(pod["volumes"]) == 3
    assert mounts == {
        "/dev/shm": (None, None),
        "/runs": ({"claimName": "runs", "readOnly": False}, False),
        "/old runs": ({"claimName": "runs", "readOnly": False}, True),
        "/data": ({"claimName": "texts", "readOnly": True}, True),
    }
    assert pod["serviceAccountName"] == "trainer"
    assert container["envFrom"] == [{"secretRef": {"name": "tokens"}}]
    again = shlex.split(re.search("--gpus-per-node 1 (.*) -- train", remarks)[1])
    assert launched(capsys, *again)[0] == pod


@pytest.mark.parametrize("workdir", ["/runs/a", "/runs2/a", "/runs/old/a", "runs/a", "/runs/../a"])
def test_only_a_run_folder_on_a_writable_volume_is_accepted(capsys, workdir):
    volumes = "--volume=a:/runs", "--volume=b:/runs/old:ro"
    code = main.main([*LAUNCH, *volumes, "--", "train", "a.py", "--workdir", workdir])
    manifest, error = capsys.readouterr()
    assert (code, bool(manifest)) == ((0, True) if workdir == "/runs/a" else (2, False))
    assert ("pods share no disk" in error) == (workdir not in ("/runs/a", "/runs/old/a"))
    assert ("the volume at /runs/old is read-only" in error) == (workdir == "/runs/old/a")


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("--volume claim", "write --volume my-claim:/data"),
        ("--volume claim:data", "an absolute path"),
        ("--volume gs://bucket:/data", "a PersistentVolumeClaim"),
        ("--volume gs://bucket", "a PersistentVolumeClaim"),
        ("--volume a:/data --volume b:/data/", "has a volume already"),
        ("--service-account me@project.iam.gserviceaccount.com", "Kubernetes service account"),
        ("--env HF_TOKEN", "expected NAME=VALUE"),
        ("--env JAX_PROCESS_ID=0", "sets this variable already"),
        ("--secret HF_TOKEN", "Kubernetes secret"),
        ("--env A=1 --on slurm", "--env has no effect with --on slurm"),
    ],
)
def test_invalid_options_of_pods_are_rejected_in_one_line(capsys, options, words):
    assert main.main([*LAUNCH, *options.split(), "--", "train", "a.py"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert words in line


@pytest.mark.parametrize("variable", ["HF_TOKEN=hf_abcdefgh", "DATABASE=mysql://ada:abcdefgh@db/a"])
def test_a_token_in_a_variable_is_rejected_and_not_shown(capsys, variable):
    assert main.main([*LAUNCH, "--env", variable, "--", "python", "a.py"]) == 2
    manifest, error = capsys.readouterr()
    assert "write --secret" in error
    assert "abcdefgh" not in manifest + error


@pytest.mark.parametrize("scheduler", ["gke-jobset", "tpu-vm"])
def test_the_files_for_mutual_tls_reach_the_hosts(capsys, scheduler):
    options = "--on", scheduler, "--dry-run", "--env", "JAX_MTLS_KEY_FILE=/tls/own.key"
    command = "train", "a.py", "--workdir", "gs://b/run"
    assert main.main(["launch", *options, "--", *command]) == 0
    assert re.search("JAX_MTLS_KEY_FILE.*?/tls/own.key", capsys.readouterr().out, re.DOTALL)
