"""What two sites of unequal speed, or on a slow link, lose by training one model.

    python -m benchmarks unequal_jobs speeds              # 7 minutes
    python -m benchmarks unequal_jobs faults              # 7 minutes
    python -m benchmarks unequal_jobs link                # 8 minutes
    python -m benchmarks unequal_jobs folder              # 3 minutes
    python -m benchmarks unequal_jobs speeds --namespaces --round-seconds 20   # 13 minutes

Each site is a process of `jaxdist train`, for which this file is the config. A step computes next to nothing,
and takes a batch that is there after 30 ms, in the slow site after 90, as if accelerators were at work. With
`--namespaces`, and for `link`, each site has a network namespace, 20 Mbit/s and 10 ms from the other, and
they meet in an S3 server (moto) in that of the fast site: this needs root and iproute2.
"""

import contextlib
import json
import os
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import timeit
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Literal, NamedTuple

import jax
import optax
import tyro

import jaxdist as jd
from benchmarks.harness import slow_link
from benchmarks.programs import namespace
from benchmarks.speed.slow_process import Slow
from jaxdist.sites import sealing
from jaxdist.sites.folder import pieces
from jaxdist.utils.text_tables import aligned

STEP_SECONDS, SLOWER, ROUNDS = 0.03, 3, 8
MEGABITS, MILLISECONDS, PORT = 20.0, 10.0, 5000
SPARSE = jd.compress.error_feedback(jd.compress.chunked_top_k(64, chunk=4096, bits=2), decay=0.95)
COMPRESSORS = {"float32": None, "int8": jd.compress.int8(), "sparse": SPARSE}
REQUESTS = "requests.txt"  # the log of the server
Lines = list[dict[str, float]]


def experiment(
    *,
    steps: int,
    period: int,
    step_seconds: float,
    folder: str = "",
    site: int = 0,
    round_seconds: float = 0.0,
    compressor: str = "float32",
    ballast: int = 0,
    key_file: str = "",
) -> jd.Experiment:
    """Digits by DiLoCo, on one site or with a `folder` on two; `ballast`: more parameters to send."""
    plain = jd.tasks.digits(2, batch_size=8)
    test = jd.tasks.Evaluation(
        plain.evaluations["test"].batches,  # one batch
        measure=lambda params, batch, key: plain.loss_fn(params, batch, key)[0],
        compute=lambda loss: {"loss": float(loss)},
    )
    task = plain._replace(evaluations={"test": test})
    if ballast:
        task = jd.tasks.Task(
            init=lambda key: (plain.init(key), jax.random.normal(key, (ballast,))),
            loss_fn=lambda params, batch, key: (
                plain.loss_fn(params[0], batch, key)[0] + (params[1] ** 2).sum(),
                {},
            ),
            stream=task.stream,
        )
    timing = {"quorum": 1, "round_seconds": round_seconds} if round_seconds else {}
    place: dict[str, Any] = {
        "site": site,
        "sites": 2,
        "compressor": COMPRESSORS[compressor],
        **timing,
    }
    place["key_file"] = key_file or None
    place["unencrypted"] = not key_file
    return jd.Experiment(
        algorithm=jd.diloco(
            optax.sgd(0.02), optax.sgd(0.7, momentum=0.5, nesterov=True), period=period
        ),
        task=task._replace(stream=Slow(task.stream, step_seconds)),
        steps=steps,
        workers=2,
        save_every=steps,
        evaluate_every=20,
        steps_per_call=1,
        writers=(),
        joint=jd.Joint(folder, **place) if folder else None,
    )


class Sites(NamedTuple):
    """Where sites run and meet.

    Attributes:
      room: for the folders of runs.
      root: the path or URL below which sites meet.
      prefixes: for each site, the words before its command.
      environment: of the commands.
    """

    room: Path
    root: str
    prefixes: list[list[str]]
    environment: dict[str, str]


@contextlib.contextmanager
def sites(*, namespaces: bool) -> Iterator[Sites]:
    """Two sites on this machine."""
    environment = {**os.environ, "PYTHONPATH": str(Path(jd.__file__).parents[1])}
    with contextlib.ExitStack() as stack:
        room = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="jaxdist-jobs-")))
        if not namespaces:
            yield Sites(room, str(room / "joint"), [[], []], environment)
            return
        link = stack.enter_context(
            slow_link.between(2, milliseconds=MILLISECONDS, megabits=MEGABITS)
        )
        prefixes = [["ip", "netns", "exec", name] for name in link[namespace.NAMES].split()]
        host = namespace.address(0)
        environment |= {
            "AWS_ENDPOINT_URL": f"http://{host}:{PORT}",
            "AWS_DEFAULT_REGION": "us-east-1",
        }
        environment |= {"AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b", "no_proxy": host}
        python = [*prefixes[0], sys.executable]
        serve = [*python, "-m", "moto.server", "-H", host, "-p", str(PORT)]
        log = stack.enter_context((room / REQUESTS).open("a"))
        server = stack.enter_context(subprocess.Popen(serve, stdout=log, stderr=log))
        stack.callback(server.terminate)
        create = [*python, "-c", "import boto3; boto3.client('s3').create_bucket(Bucket='bucket')"]
        while subprocess.run(create, env=environment, capture_output=True, check=False).returncode:
            if server.poll() is not None:
                raise jd.Refused("the S3 server has ended: write pip install 'jaxdist[test]'")
        yield Sites(room, "s3://bucket", prefixes, environment)


def start(at: Sites, name: str, site: int | None, **options: Any) -> subprocess.Popen[bytes]:
    """Starts one site of a run, or with None the only one."""
    workdir = at.room / f"{name}-{site or 0}"
    if site is not None:
        slower = SLOWER if site else 1
        place = {"site": site, "folder": f"{at.root}/{name}", "step_seconds": slower * STEP_SECONDS}
        options = place | options
    words = [f"--{key.replace('_', '-')}={value}" for key, value in options.items()]
    command = [sys.executable, "-m", "jaxdist", "train", __file__, f"--workdir={workdir}", *words]
    with workdir.with_suffix(".log").open("ab") as log:
        return subprocess.Popen(
            [*at.prefixes[site or 0], *command], stdout=log, stderr=log, env=at.environment
        )


def lines_of(at: Sites, name: str, site: int = 0) -> Lines:
    """The metrics of a site so far."""
    file = at.room / f"{name}-{site}" / "metrics.jsonl"
    return [*map(json.loads, file.read_text().split("\n")[:-1])] if file.exists() else []


def finished(at: Sites, name: str, *jobs: subprocess.Popen[bytes]) -> Lines:
    """The metrics of the fast site, when all have ended."""
    codes = [site.wait() for site in jobs]
    if any(codes):
        logs = "".join(log.read_text()[-2000:] for log in at.room.glob(f"{name}-*.log"))
        raise SystemExit(f"a site of {name} has failed: {logs}")
    return lines_of(at, name)


def rate(lines: Lines) -> float:
    """Steps a second from the first outer step, which compiles, to the last step before the final one."""
    first = next(
        (i for i, line in enumerate(lines) if "outer_seconds" in line), len(lines) // ROUNDS
    )
    begin, end = lines[first + 20], lines[-21]
    return (len(lines) - 41 - first) / (end["seconds"] - begin["seconds"])


def seconds_to(lines: Lines, loss: float) -> float:
    """From the first step until the test loss is at most this one, between two outer steps by a line."""
    points = [(0.0, float("inf"))]
    for line in lines:
        if line.get("test/loss", points[-1][1]) != points[-1][1]:
            (then, before), now = points[-1], line["seconds"] - lines[0]["seconds"]
            if line["test/loss"] <= loss:
                return now - (now - then) * (loss - line["test/loss"]) / (
                    before - line["test/loss"]
                )
            points.append((now, line["test/loss"]))
    return float("nan")


def requests(at: Sites, lines: Lines) -> str:
    """The storage requests since the last call, per site and round: writes and lists, then reads."""
    if not (log := at.room / REQUESTS).exists():
        return "-"
    text, count = log.read_text(), 2 * sum("outer_seconds" in line for line in lines)
    log.write_text("")
    dear = len(re.findall(r"PUT /|POST /|GET /bucket/?\?", text))
    return f"{dear / count:.0f}, {(len(re.findall('GET /|HEAD /|PUT /|POST /', text)) - dear) / count:.0f}"


def speeds(at: Sites, period: int, round_seconds: float) -> list[list[str]]:
    """Compares rounds of a fixed time with rounds of a fixed period, and with one site of all machines."""
    steps = ROUNDS * period
    # A step of both workers is two steps of a site, which the machines take at the sum of their speeds.
    together = 2 / (1 + 1 / SLOWER)
    shorter = round(period / together)
    alone = start(at, "alone", None, steps=2 * period, period=period, step_seconds=STEP_SECONDS)
    free = rate(finished(at, "alone", alone))
    options = {"steps": ROUNDS * shorter, "period": shorter}
    single = start(at, "one", None, step_seconds=together * STEP_SECONDS, **options)
    whole = finished(at, "one", single)
    target = next(line for line in whole if line["step"] >= 6 * shorter and "test/loss" in line)
    best = seconds_to(whole, target["test/loss"])
    rows = [
        [
            "",
            "steps a second of the fast site",
            f"seconds to loss {target['test/loss']:.3f}",
            "ratio",
            "requests",
        ]
    ]
    rows.append(["one site with all machines", "-", f"{best:.1f}", "1.00", "-"])
    timed = {"steps": steps, "period": period, "round_seconds": round_seconds}
    for name, given in (("lockstep", options), ("timed", timed)):
        lines = finished(at, name, *(start(at, name, site, **given) for site in (0, 1)))
        seconds = seconds_to(lines, target["test/loss"])
        kept = f"{rate(lines):.1f} of {free:.1f}, {100 * rate(lines) / free:.0f} %"
        rows.append([name, kept, f"{seconds:.1f}", f"{seconds / best:.2f}", requests(at, lines)])
    return rows


def faults(at: Sites, period: int, round_seconds: float) -> list[list[str]]:
    """What the fast site loses if the slow one drops out for some rounds."""
    options = {"steps": (ROUNDS + 2) * period, "period": period, "round_seconds": round_seconds}
    rows = [["the slow site is", "steps a second of the fast site", "jobs in each round"]]

    def until(name: str, count: int) -> None:
        while sum("outer_seconds" in line for line in lines_of(at, name)) < count:
            time.sleep(0.5)

    for name in ("there", "killed", "frozen", "late"):
        begin = partial(start, at, name, **options)
        fast, slow = begin(0), None if name == "late" else begin(1)
        until(name, 2)
        if slow and name != "there":
            slow.send_signal(signal.SIGKILL if name == "killed" else signal.SIGSTOP)
        until(name, 5)
        if slow is None or slow.poll() is not None:
            slow = begin(1)
        slow.send_signal(signal.SIGCONT)
        lines = finished(at, name, fast, slow)
        jobs = " ".join(f"{line['outer_jobs']:.0f}" for line in lines if "outer_jobs" in line)
        rows.append([name, f"{rate(lines):.1f}", jobs])
    return rows


def outer_steps(at: Sites, parameters: int, compressors: Sequence[str]) -> list[list[str]]:
    """The bytes of a message, and the seconds of an outer step at the far site without and with a key."""
    rows = [["messages", "bytes of arrays", "bytes of files", "seconds", "sealed", "in the cipher"]]
    size = "import sys, fsspec; fs, path = fsspec.url_to_fs(sys.argv[1]); print(fs.du(path))"
    (key_file := at.room / "sites.key").write_text(sealing.new_key())
    for compressor in compressors:
        steps, seconds = 5 if compressor == "float32" and "://" in at.root else 12, []
        for name, key in (compressor, ""), (f"{compressor}_sealed", key_file):
            options = {"steps": steps, "period": 1, "compressor": compressor, "ballast": parameters}
            options |= {"step_seconds": 0, "key_file": key}
            finished(at, name, *(start(at, name, site, **options) for site in (0, 1)))
            lines = lines_of(at, name, 1)[1:-1]  # the first compiles, the last stores the model
            seconds.append(f"{statistics.median(line['outer_seconds'] for line in lines):.2f}")
        command = [*at.prefixes[0], sys.executable, "-c", size, f"{at.root}/{name}/messages/1"]
        files = int(subprocess.check_output(command, env=at.environment))
        sizes = f"{lines[0]['outer_bytes_written']:,.0f}", f"{files:,}"
        rows.append([compressor, *sizes, *seconds, f"{cipher_seconds(files):.4f}"])
    return rows


def cipher_seconds(size_bytes: int) -> float:
    """The time that one core needs to seal a message and to open another one."""
    key, each = os.urandom(32), pieces.FILE_BYTES
    files = [os.urandom(min(each, size_bytes - at)) for at in range(0, size_bytes, each)]

    def both() -> None:
        for data in files:
            sealing.unseal(key, sealing.seal(key, data, b""), b"")

    return statistics.median(timeit.repeat(both, number=1, repeat=9))


def main(
    what: Literal["speeds", "faults", "link", "folder"],
    /,
    *,
    namespaces: bool = False,
    round_seconds: float = 8.0,
    parameters: int = 5_000_000,
    compressors: tuple[str, ...] = (*COMPRESSORS,),
) -> None:
    """Measures, and prints a table.

    Args:
      what: unequal speeds, a site that is away, or plain and sealed messages on a slow link or in a folder.
      namespaces: whether the sites meet in a bucket behind a slow link.
      round_seconds: the time of a round.
      parameters: of the model, for `link` and `folder`.
      compressors: some of float32, int8 and sparse, for these two.
    """
    period = round(round_seconds / STEP_SECONDS)
    with sites(namespaces=namespaces or what == "link") as at:
        measure = {"speeds": speeds, "faults": faults}.get(what)
        rows = (
            measure(at, period, round_seconds)
            if measure
            else outer_steps(at, parameters, compressors)
        )
    print(aligned(rows, numbers=range(1, len(rows[0]))))


if __name__ == "__main__":
    tyro.cli(main)
