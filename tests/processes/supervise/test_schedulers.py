"""What `jaxdist launch --on SITE --dry-run` prints: text that a shell and Kubernetes read as meant."""

import itertools
import json
import re
import shlex
import subprocess
import sys
from unittest import mock

import pytest
import runs
import tpu_vm

from jaxdist.cli import accelerators, main
from jaxdist.processes.lifecycle import protocol
from jaxdist.processes.supervise import children

NASTY = ["train", "a b.py", "--workdir", "runs/it's; rm -rf ~"]
AFAR = ["train", "a b.py", "--workdir", "gs://bucket/it's; rm -rf ~"]


def printed(capsys, *options, command=NASTY):
    assert main.main(["launch", *options, "--dry-run", "--", *command]) == 0
    return capsys.readouterr().out


def refused(capsys, *options, command=NASTY):
    """The one line that says why, with exit code 2."""
    assert main.main(["launch", *options, "--", *command]) == 2
    output = capsys.readouterr()
    assert output.out == ""
    (line,) = output.err.splitlines()
    return line


def test_a_tpu_vm_gets_the_command_that_the_example_script_runs(capsys):
    words = shlex.split(printed(capsys, "--on", "tpu-vm", "--name", "demo", "--zone", "here"))
    assert words[:7] == ["gcloud", "compute", "tpus", "tpu-vm", "ssh", "demo", "--zone=here"]
    assert words[7] == "--worker=all"
    inside = words[8].removeprefix("--command=")
    assert shlex.split(inside.split(" && ")[-1]) == ["jaxdist", *NASTY]
    given = ["--name", "demo", "--zone", "here", "--accelerator", "a", "--runtime", "r"]
    given += ["--stages", "train", "--dry-run"]
    given += ["--config", "c.py", "--workdir", "d"]
    assert tpu_vm.main([*given, "--", "--steps", "3"]) == 0
    calls = [shlex.split(line, comments=True) for line in capsys.readouterr().out.splitlines()]
    (start,) = (call for call in calls if call and " start " in call[-1])
    assert start[:8] == words[:8]
    assert start[-1].endswith(" jaxdist-checkout jaxdist train c.py --workdir d --steps 3")
    assert inside.startswith("cd jaxdist-checkout && ")


@pytest.mark.medium
def test_a_batch_script_is_a_script_and_requeues_itself(capsys, tmp_path):
    text = printed(capsys, "--on", "slurm", "--name", "demo", "--processes", "4")
    script = tmp_path / "job.sh"
    script.write_text(text)
    subprocess.run(["bash", "-n", script], check=True)
    assert "#SBATCH --nodes=4" in text
    # With stand-ins for what SLURM has, the script hands over the words and asks for another life.
    again_after = (protocol.NOT_FINITE, protocol.FAILED, protocol.RESTART, 134, 137)
    # Of three attempts in a row without a new checkpoint each is forgiven, and no attempt with one counts.
    cases = [(code, 2, 7, True) for code in again_after]
    cases += [(code, 3, 7, False) for code in again_after]
    cases += [(code, 3, 9, True) for code in again_after]
    for code, before, step, again in [*cases, *[(code, 0, 7, False) for code in (0, 2, 3, 74)]]:
        failures = tmp_path / "slurm-17.failures"
        failures.write_text(f"{before}\n")
        (tmp_path / "step").write_text("7")
        stand_ins = (
            """jaxdist() { echo '{"last_checkpoint": {"step": '"$(cat step)"', "seconds_ago": 1}}'; }\n"""
            f"srun() {{ shift; echo {step} > step; "
            'printf "%s\\n" "$@"; '
            f'bash -c "[ \\$JAXDIST_RESTARTER = slurm ]" || exit 99; return {code}; }}\n'
            'scontrol() { echo "again $2"; }\n'
        )
        done = subprocess.run(
            ["bash", "-c", stand_ins + text],
            capture_output=True,
            text=True,
            cwd=tmp_path,
            env={"SLURM_JOB_ID": "17", "PATH": "/usr/bin:/bin"},
        )
        lines = done.stdout.splitlines()
        assert lines[:5] == ["jaxdist", *NASTY]
        assert lines[5:] == (["again 17"] if again else [])
        assert done.returncode == code
        if again:
            assert failures.read_text() == ("0\n" if step > 7 else "3\n")


def test_each_node_of_an_elastic_job_runs_a_launcher(capsys):
    elastic = ("--min", "2", "--max", "4")
    lines = printed(capsys, "--on", "slurm", *elastic).splitlines()
    assert {"#SBATCH --nodes=2-4", "#SBATCH --no-kill"} <= {*lines}
    (task,) = [shlex.split(line) for line in lines if line.startswith("srun ")]
    assert task[:5] == ["srun", "--no-kill", "--ntasks-per-node=1", "jaxdist", "launch"]
    assert task[5:] == [*elastic, "--processes", "1", "--max-restarts", "3", "--", *NASTY]
    line = refused(capsys, "--on", "slurm", "--dry-run", *elastic, "--processes", "4")
    assert "each node runs one process; leave it out" in line
    line = refused(capsys, "--on", "slurm", "--dry-run", *elastic, command=AFAR)
    assert "write one on a disk that they share" in line
    assert main.main(["launch", "--on", "gke-jobset", "--dry-run", *elastic, "--", *AFAR]) == 0
    assert "--max has no effect with --on gke-jobset: the number" in capsys.readouterr().err


REFUSING = """
import sys
from jaxdist.errors import NoRoom
from jaxdist.storage import paths
from jaxdist.processes.lifecycle import exits
with exits.record_refusal(lambda error: 74, paths.folder(sys.argv[1])):
    raise NoRoom("the disk is full")
"""


@pytest.mark.parametrize("workdir", ["a run", "memory://bucket/a run"])
def test_a_rejection_of_one_task_ends_a_job_for_which_srun_says_something_else(
    capsys, tmp_path, workdir
):
    text = printed(capsys, "--on", "slurm", command=["train", "c.py", "--workdir", workdir])
    for folder in ("a run", "slurm-17.run"):
        status = tmp_path / folder / "status"
        status.mkdir(parents=True)
        (status / "refused.2").touch()  # of an earlier job
        (tmp_path / folder / "error.json").touch()
    (tmp_path / "refusing.py").write_text(REFUSING)
    refusing = f"PYTHONPATH={runs.ROOT} {sys.executable} refusing.py '{workdir}' 2>/dev/null; "
    for refused, expected in [(refusing, 74), ("", 75)]:
        stand_ins = f"srun() {{ {refused}return 75; }}\nscontrol() {{ echo again; }}\n"
        done = subprocess.run(
            ["bash", "-c", stand_ins + text],
            capture_output=True,
            text=True,
            cwd=tmp_path,
            env={"SLURM_JOB_ID": "17", "PATH": "/usr/bin:/bin"},
        )
        assert done.returncode == expected
        assert done.stdout == ("" if refused else "again\n")


def test_a_jobset_has_one_pod_a_process_and_fails_for_good_on_a_rejection(capsys):
    more = ("--name", "demo", "--processes", "4")
    text = printed(capsys, "--on", "gke-jobset", *more, command=AFAR)
    manifest = json.loads(text)
    assert manifest["kind"] == "JobSet"
    job = manifest["spec"]["replicatedJobs"][0]["template"]["spec"]
    assert job["parallelism"] == job["completions"] == 4
    assert job["podFailurePolicy"]["rules"][0]["onExitCodes"]["values"] == [2, 3, 74]
    assert job["podFailurePolicy"]["rules"][1]["onExitCodes"]["values"] == [75]
    policy = manifest["spec"]["failurePolicy"]
    # The first that matches holds, and each needs a name.
    assert [(rule["name"], rule["action"]) for rule in policy["rules"]] == [
        ("goesOn", "RestartJobSetAndIgnoreMaxRestarts"),
        ("refused", "FailJobSet"),
    ]
    (pattern,) = policy["rules"][0]["onJobFailureMessagePatterns"]
    message = (
        "Container jaxdist for pod a/b failed with exit code {} matching FailJob rule at index 1"
    )
    assert re.search(pattern, message.format(75))
    assert not re.search(pattern, message.format(74))
    (condition,) = job["podFailurePolicy"]["rules"][2]["onPodConditions"]
    assert re.search(
        pattern, f"Pod a/b has condition {condition['type']} matching FailJob rule at index 2"
    )
    container = job["template"]["spec"]["containers"][0]
    assert container["command"] == ["jaxdist", *AFAR]
    assert {"name": "JAXDIST_RESTARTER", "value": "gke-jobset"} in container["env"]
    address = next(v["value"] for v in container["env"] if v["name"] == "JAX_COORDINATOR_ADDRESS")
    assert address == "demo-workers-0-0.demo:1234"


def test_on_tpu_nodes_the_slice_assigns_the_process_ids(capsys):
    more = ("--topology", "4x4", "--processes", "4", "--accelerator", "tpu-v6e-slice")
    text = printed(capsys, "--on", "gke-jobset", *more, command=AFAR)
    pod = json.loads(text)["spec"]["replicatedJobs"][0]["template"]["spec"]["template"]["spec"]
    assert pod["nodeSelector"]["cloud.google.com/gke-tpu-topology"] == "4x4"
    assert pod["containers"][0]["resources"]["limits"] == {"google.com/tpu": 4}
    assert pod["nodeSelector"]["cloud.google.com/gke-tpu-accelerator"] == "tpu-v6e-slice"
    # JAX looks for the others itself; who starts it again it has to be told there as well.
    assert [x["name"] for x in pod["containers"][0]["env"]] == ["JAXDIST_RESTARTER"]
    more = ("--topology", "2x4", "--processes", "1", "--chips", "8")
    text = printed(capsys, "--on", "gke-jobset", *more, command=AFAR)
    pod = json.loads(text)["spec"]["replicatedJobs"][0]["template"]["spec"]["template"]["spec"]
    assert pod["containers"][0]["resources"]["limits"] == {"google.com/tpu": 8}
    assert {"name": "JAX_NUM_PROCESSES", "value": "1"} in pod["containers"][0]["env"]


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (["4x4", "--processes", "2"], "has 16 chips, but --processes 2 of --chips 4 are 8; write "
         "--processes 4"),
        (["4x4", "--chips", "3"], "are 15; write --processes 4 --chips 4"),
        (["4x4", "--chips", "1", "--processes", "2"], "--topology 4x4 has 16 chips, but --processes 2 "
         "of --chips 1 are 2; write --processes 16"),
        (["4x"], "--topology '4x': expected counts of chips; write 4x4"),
    ],
)  # fmt: skip
def test_a_topology_has_as_many_chips_as_its_hosts(capsys, options, words):
    given = ("--on", "gke-jobset", "--dry-run", "--topology", *options)
    assert words in refused(capsys, *given, command=AFAR)


@pytest.mark.parametrize("workdir", [[], ["--workdir", "runs/a"], ["--workdir=file:///tmp/a"]])
def test_pods_that_share_no_folder_are_rejected(capsys, workdir):
    command = ["train", "c.py", *workdir]
    line = refused(capsys, "--on", "gke-jobset", "--dry-run", command=command)
    assert "or write --workdir gs://BUCKET/run" in line
    assert printed(capsys, "--on", "slurm", command=command)


def test_local_launch_options_are_warned_about_where_they_have_no_effect(capsys):
    given = ["--processes", "4", "--max-restarts", "2", "--on", "tpu-vm", "--dry-run"]
    assert main.main(["launch", *given, "--", *AFAR]) == 0
    output = capsys.readouterr()
    assert output.out.startswith("gcloud ")
    assert "--processes has no effect with --on tpu-vm" in output.err
    assert "--max-restarts has no effect with --on tpu-vm" in output.err


def test_a_topology_says_how_many_hosts(capsys):
    manifest = json.loads(printed(capsys, "--on", "gke-jobset", "--topology", "4x8", command=AFAR))
    assert manifest["spec"]["replicatedJobs"][0]["template"]["spec"]["parallelism"] == 8


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (["--on", "slurm", "--zone", "a"], "--zone has no effect with --on slurm"),
        (["--on", "slurm", "--image", "a"], "(it is for --on gke-jobset)"),
        (["--on", "tpu-vm", "--topology", "4x4"], "--topology has no effect with --on tpu-vm"),
        (
            ["--on", "gke-jobset", "--chips", "4"],
            "--chips applies to TPU nodes only: add --topology 4x4",
        ),
        (["--on", "slurm", "--processes", "0"], "--processes 0: expected a positive integer"),
        (["--on", "slurm", "--max-restarts", "-1"], "--max-restarts -1: expected 0 or more"),
    ],
)
def test_an_option_without_effect_there_is_rejected(capsys, options, words):
    assert words in refused(capsys, *options, "--dry-run", command=AFAR)


def test_options_of_other_sites_are_rejected_here(capsys):
    for option in ("--name", "--zone", "--image", "--topology", "--accelerator", "--chips"):
        line = refused(capsys, option, "4")
        assert f"{option} has no effect on this host: leave it out" in line


def test_resume_never_is_rejected_where_nothing_tells_the_attempts_apart(capsys):
    command = [*AFAR, "--resume", "never"]
    line = refused(capsys, "--on", "gke-jobset", "--dry-run", command=command)
    assert "--resume never: a pod does not know" in line
    assert "--resume never" in printed(capsys, "--on", "slurm", command=command)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (["--on", "slurm"], "write --on slurm --dry-run"),
        (["--dry-run"], "write --on slurm --dry-run"),
        (["--on", "slurm", "--dry-run", "--name", "a\n#SBATCH --uid=0"], "write --name demo"),
        (["--processes", "0"], "write --processes 2"),
    ],
)
def test_invalid_arguments_are_rejected_with_a_one_line_error(capsys, options, words):
    assert main.main(["launch", *options, "--", *NASTY]) == 2
    assert words in capsys.readouterr().err


def test_two_dashes_before_the_command_may_be_left_out(capsys):
    options = ["launch", "--on", "slurm", "--dry-run"]
    assert main.main([*options, *NASTY]) == 0
    assert capsys.readouterr().out == printed(capsys, "--on", "slurm")


def test_only_training_and_programs_are_launched(capsys):
    assert "expected train after --" in refused(capsys, command=["eval", "runs/a"])
    assert "expected train after --" in refused(capsys, command=[])
    for options in ([], ["--on", "slurm", "--dry-run"]):
        assert "or -- python mine.py" in refused(capsys, *options, command=["mine.py"])
        line = refused(capsys, *options, "--min", "1", command=[sys.executable, "my.py"])
        assert "for a script write --processes 2" in line
    whole = printed(capsys, "--on", "slurm", command=["jaxdist", *NASTY])
    assert whole == printed(capsys, "--on", "slurm")


def asked_for(text):
    """The options of a batch script that sbatch reads: those before the first command."""
    head = itertools.takewhile(lambda line: line.startswith("#"), text.splitlines())
    return {line.removeprefix("#SBATCH ") for line in head}


def pod_of(text):
    return json.loads(text)["spec"]["replicatedJobs"][0]["template"]["spec"]["template"]["spec"]


def ran(text, folder, srun, **variables):
    """The exit code and the lines of a batch script whose srun is this command of the shell."""
    stand_ins = f"srun() {{ {srun}; }}\nscontrol() {{ echo again; }}\n"
    done = subprocess.run(
        ["bash", "-c", stand_ins + text],
        capture_output=True,
        text=True,
        cwd=folder,
        env={"SLURM_JOB_ID": "17", "PATH": "/usr/bin:/bin", **variables},
    )
    assert not done.stderr
    return done.returncode, done.stdout.splitlines()


def test_a_batch_script_asks_for_whole_nodes_or_for_what_is_requested(capsys, tmp_path):
    whole = {"--exclusive", "--mem=0"}
    assert whole <= asked_for(printed(capsys, "--on", "slurm"))
    assert whole <= asked_for(printed(capsys, "--on", "slurm", "--min", "1", "--max", "2"))
    assert "gpus" not in printed(capsys, "--on", "slurm", "--gpus-per-node", "0")
    options = ["--gpus-per-node=a100:4", "--cpus-per-task=8", "--mem=64G", "--time=1-00:00:00"]
    options += ["--partition=gpu,long", "--account=my-lab"]
    text = printed(capsys, "--on", "slurm", *options)
    assert {*options} <= asked_for(text)
    assert not whole & asked_for(text)
    cores = ran(text, tmp_path, "printenv SRUN_CPUS_PER_TASK", SLURM_CPUS_PER_TASK="8")
    assert cores == (0, ["8"])
    assert "holds a job after 100 requeues" in text


@pytest.mark.parametrize("platforms", [{}, {"JAX_PLATFORMS": "cuda"}])
def test_the_launchers_of_an_elastic_job_leave_the_gpus_of_their_nodes_to_jax(
    capsys, monkeypatch, tmp_path, platforms
):
    text = printed(capsys, "--on", "slurm", "--min", "1", "--max", "2")
    _, (inherited,) = ran(text, tmp_path, "printenv JAX_PLATFORMS", **platforms)
    monkeypatch.setenv("JAX_PLATFORMS", inherited)
    (tmp_path / "nvidia0").touch()
    monkeypatch.setattr(accelerators, "GPUS", (f"{tmp_path}/nvidia*",))
    accelerators.use_cpu_without_chips()
    monkeypatch.setattr(subprocess, "Popen", popen := mock.Mock())
    children.start_child(NASTY, 1, {})
    assert popen.call_args.kwargs["env"]["JAX_PLATFORMS"] == platforms.get("JAX_PLATFORMS", "")


def test_pods_ask_for_gpus_cores_and_memory(capsys):
    options = ("--gpus-per-node", "nvidia-l4:2", "--cpus-per-task", "8", "--mem", "64G")
    pod = pod_of(printed(capsys, "--on", "gke-jobset", *options, command=AFAR))
    assert pod["containers"][0]["resources"] == {
        "limits": {"nvidia.com/gpu": 2},
        "requests": {"cpu": 8, "memory": "64Gi"},
    }
    assert pod["nodeSelector"] == {"cloud.google.com/gke-accelerator": "nvidia-l4"}
    assert pod["containers"][0]["volumeMounts"][0]["name"] == pod["volumes"][0]["name"]
    pod = pod_of(printed(capsys, "--on", "gke-jobset", "--gpus-per-node", "8", command=AFAR))
    assert pod["containers"][0]["resources"]["limits"] == {"nvidia.com/gpu": 8}
    assert "nodeSelector" not in pod


@pytest.mark.parametrize("site", ["slurm", "gke-jobset"])
def test_a_job_without_gpus_is_warned_about_unless_that_is_meant(capsys, site):
    for options in ([], ["--gpus-per-node", "0"], ["--gpus-per-node", "4"]):
        assert main.main(["launch", "--on", site, "--dry-run", *options, "--", *AFAR]) == 0
        assert ("asks for no GPU" in capsys.readouterr().err) == (not options)


@pytest.mark.parametrize(
    ("site", "options", "reader"),
    [
        ("slurm", ["--time", "90", "--min", "1"], "sbatch"),
        ("gke-jobset", ["--gpus-per-node", "8"], "kubectl apply -f -"),
        ("tpu-vm", ["--zone", "a"], "sh"),
    ],
)
def test_the_last_hint_is_the_command_that_submits_this_very_job(capsys, site, options, reader):
    command = AFAR if site == "gke-jobset" else NASTY
    assert main.main(["launch", "--on", site, "--dry-run", *options, "--", *command]) == 0
    output = capsys.readouterr()
    line = output.err.splitlines()[-1].removeprefix("jaxdist: to submit it: jaxdist ")
    assert line.endswith(f" | {reader}")
    assert main.main(shlex.split(line.removesuffix(f" | {reader}"))) == 0
    assert capsys.readouterr().out == output.out


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (["slurm", "--gpus-per-node", "a100"], "write --gpus-per-node 4, or a100:4"),
        (["slurm", "--cpus-per-task", "0"], "--cpus-per-task 0: expected a positive integer"),
        (["slurm", "--mem", "64"], "write --mem 64G"),
        (["slurm", "--time", "4h"], "write --time 4:00:00"),
        (["slurm", "--time", "4:00"], "--time 4:00 is 4 minutes"),
        (["slurm", "--partition", "a\n#SBATCH --nodes=9"], "write --partition gpu"),
        (["slurm", "--account", "a b"], "write --account my-lab"),
        (["gke-jobset", "--time", "90"], "(it is for --on slurm)"),
        (["gke-jobset", "--topology", "4x4", "--gpus-per-node", "4"], "4x4 is for TPUs"),
    ],
)
def test_resources_that_a_scheduler_would_misread_are_rejected(capsys, options, words):
    assert words in refused(capsys, "--dry-run", "--on", *options, command=AFAR)


def test_the_pods_of_a_script_need_a_volume_or_a_bucket(capsys):
    script = ["python", "train.py"]
    for options in ([], ["--volume", "data:/data:ro"], ["--env", "DATA=gs://bucket/inputs"]):
        line = refused(capsys, "--on", "gke-jobset", "--dry-run", *options, command=script)
        assert "pods lose their files" in line
    for volume in ("data:/data", "none"):
        pod = pod_of(printed(capsys, "--on", "gke-jobset", "--volume", volume, command=script))
        assert ("volumes" in pod) == (volume != "none")


def test_every_site_runs_a_script_as_it_is_and_restarts_it_only_on_request(capsys, tmp_path):
    script = ["python", "a b.py", "--workdir", "gs://bucket/run", "--resume", "never"]
    text = printed(capsys, "--on", "gke-jobset", "--volume", "none", command=script)
    assert pod_of(text)["containers"][0]["command"] == script
    assert json.loads(text)["spec"]["failurePolicy"]["maxRestarts"] == 0
    inside = shlex.split(printed(capsys, "--on", "tpu-vm", command=script))[-1]
    assert shlex.split(inside.split(" && ")[-1]) == script
    srun = 'shift; printf "%s\\n" "$@"; return 70'
    text = printed(capsys, "--on", "slurm", command=script)
    assert ran(text, tmp_path, srun) == (70, script)
    text = printed(capsys, "--on", "slurm", "--max-restarts", "1", command=script)
    for _ in range(3):  # A time limit is no failure.
        assert ran(text, tmp_path, "return 75") == (75, ["again"])
    assert ran(text, tmp_path, srun) == (70, [*script, "again"])
    assert ran(text, tmp_path, srun) == (70, script)


def test_each_slice_is_a_job_on_a_node_pool_of_its_own(capsys):
    options = ("--on", "gke-jobset", "--topology", "4x4", "--slices", "3")
    manifest = json.loads(printed(capsys, *options, command=AFAR))
    (jobs,) = manifest["spec"]["replicatedJobs"]
    assert (jobs["replicas"], jobs["template"]["spec"]["parallelism"]) == (3, 4)
    assert manifest["metadata"]["annotations"] == {
        "alpha.jobset.sigs.k8s.io/exclusive-topology": "cloud.google.com/gke-nodepool"
    }


def test_the_usual_name_of_a_gpu_becomes_its_node_label(capsys):
    pod = pod_of(printed(capsys, "--on", "gke-jobset", "--gpus-per-node", "a100:4", command=AFAR))
    assert pod["nodeSelector"] == {"cloud.google.com/gke-accelerator": "nvidia-tesla-a100"}


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("--topology 2x2x4", "2 dimensions; write --topology 4x4, or --accelerator tpu-v5p"),
        ("--topology 4x4 --accelerator tpu7x", "write --topology 4x4x4"),
        ("--topology 3x5", "does not exist for --accelerator tpu-v5-lite-podslice; write one of"),
        ("--topology 4x4 --accelerator v5e", "not GKE's label of a TPU; write one of tpu-v5-lite"),
        ("--topology 2x2x2 --accelerator tpu-v5p-slice --chips 8", "write --chips 4"),
        ("--topology 2x2 --slices 2", "only slices of several hosts"),
        ("--gpus-per-node rtx:4", "expected a node label of GKE"),
    ],
)
def test_hardware_that_gke_does_not_have_is_rejected(capsys, options, words):
    assert words in refused(
        capsys, "--on", "gke-jobset", "--dry-run", *options.split(), command=AFAR
    )
