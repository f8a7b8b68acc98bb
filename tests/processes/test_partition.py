"""Two hosts, made of network namespaces, whose cable is cut: both sides end, and go on once it is mended."""

import os
import shutil
import subprocess
import sys

import pytest
import runs

pytestmark = [
    pytest.mark.optimized,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.skipif(
        os.geteuid() != 0 or not shutil.which("ip") or not shutil.which("unshare"),
        reason="network namespaces need root, ip (iproute2) and unshare (util-linux)",
    ),
]
HOSTS = ("10.99.0.1", "10.99.0.2")
# Inside its namespace a host's name stands for its address there: that is where gloo listens.
INSIDE = 'mount --bind "$0" /etc/hosts; exec "$@"'
SHELL = "import sys; from jaxdist.cli.main import main; sys.exit(main())"


def ip(*words):
    subprocess.run(["ip", *words], check=True, capture_output=True)


@pytest.fixture
def cable():
    """Two namespaces with a cable between them; `cable("down")` cuts it, `cable("up")` mends it."""
    names = [f"jaxdist{os.getpid()}{side}" for side in "ab"]
    ends = [f"jd{os.getpid()}{side}" for side in "ab"]
    try:
        for name in names:
            ip("netns", "add", name)
        ip("link", "add", ends[0], "type", "veth", "peer", ends[1])
        for name, end, address in zip(names, ends, HOSTS, strict=True):
            ip("link", "set", end, "netns", name)
            ip("-n", name, "addr", "add", f"{address}/24", "dev", end)
            for device in ("lo", end):
                ip("-n", name, "link", "set", device, "up")
        yield names, lambda to: ip("-n", names[0], "link", "set", ends[0], to)
    finally:
        for name in names:
            subprocess.run(["ip", "netns", "del", name], check=False, capture_output=True)


def start(process, namespace, folder, *arguments, stall_seconds):
    """`jaxdist ARGUMENTS` as one of the two hosts."""
    hosts = folder / f"hosts{process}"
    hosts.write_text(f"127.0.0.1 localhost\n{HOSTS[process]} {os.uname().nodename}\n")
    keep = {name: os.environ[name] for name in ("PATH", "HOME") if name in os.environ}
    variables = {
        "JAX_COORDINATOR_ADDRESS": f"{HOSTS[0]}:8476",
        "JAX_NUM_PROCESSES": "2",
        "JAX_PROCESS_ID": str(process),
        "JAXDIST_STALL_TIMEOUT_SECONDS": str(stall_seconds),
        "PYTHONPATH": str(runs.ROOT),
        "JAX_PLATFORMS": "cpu",
    }
    inside = ["ip", "netns", "exec", namespace, "unshare", "-m", "sh", "-c", INSIDE, str(hosts)]
    started = subprocess.Popen(
        [*inside, sys.executable, "-c", SHELL, *map(str, arguments)],
        cwd=runs.ROOT,
        env={**keep, **variables},
        process_group=0,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    runs.STARTED.append(started)
    return started


def test_a_job_continues_without_a_lost_host_and_with_it_when_it_is_back(tmp_path, cable):
    names, _ = cable
    config, folder = tmp_path / "config.py", tmp_path / "run"
    config.write_text(runs.REPRODUCIBLE)

    def launch(side):
        numbers = ("--min", "1", "--max", "2", "--processes", "1", "--address", HOSTS[side])
        command = ("--", "train", config, "--workdir", folder, "--steps", "5000", "--slow", "0.1")
        return start(side, names[side], tmp_path, "launch", *numbers, *command, stall_seconds=60)

    first, second = launch(0), launch(1)
    attempt = runs.stepping(folder, 2)
    second.kill()
    attempt = runs.stepping(folder, 1, after=attempt)
    second = launch(1)
    runs.stepping(folder, 2, after=attempt)
    for process in (first, second):
        process.terminate()
    ends = [runs.ended(process) for process in (first, second)]
    assert [code for code, _, _ in ends] == [75, 75], ends
    losses = [line["loss"] for line in runs.lines(folder)]
    calm = tmp_path / "calm"
    code, _, err = runs.ended(runs.launch(str(config), calm, "--steps", str(len(losses))))
    assert code == 0, err
    assert [line["loss"] for line in runs.lines(calm)] == losses


def test_both_sides_of_a_cut_end_and_the_resumed_run_gives_bit_identical_results(tmp_path, cable):
    names, set_cable = cable
    config = runs.small(tmp_path)

    def both(folder, *, stall_seconds=300):
        command = ("train", config, "--workdir", folder, "--steps", "60", "--slow", "0.1")
        return [
            start(i, name, tmp_path, *command, stall_seconds=stall_seconds)
            for i, name in enumerate(names)
        ]

    def done(folder):
        ends = [runs.ended(process) for process in both(folder)]
        assert [code for code, _, _ in ends] == [0, 0], ends
        return runs.recorded(folder), ends[0][1]

    calm, _ = done(tmp_path / "calm")
    cut = tmp_path / "cut"
    pair = both(cut, stall_seconds=30)  # on a busy machine the import of JAX alone takes ten
    runs.until(lambda: len(runs.lines(cut)) >= 20)
    set_cable("down")
    ends = [runs.ended(process, seconds=120) for process in pair]
    assert all(code for code, _, _ in ends), ends
    assert any("stuck in phase " in err for _, _, err in ends), ends
    assert len(runs.lines(cut)) < 60
    set_cable("up")
    mended, out = done(cut)
    assert "resuming: step" in out
    assert mended == calm
