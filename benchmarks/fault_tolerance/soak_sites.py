"""Three sites train one model in a sealed bucket while faults strike at random, and the result is audited.

    python -m benchmarks soak_sites --seed 0    # 10 to 20 minutes

The sites are processes of `jaxdist train`, for which this file is the config. They start one after the other,
their steps take 20, 50 and 250 ms, and their clocks are hours apart and jump at every start. A fault kills a
site, freezes it for some rounds, or changes a byte of its next message in the S3 server, which is SeaweedFS
where that is installed. Up to three faults strike at a time.

The model has one number for each step of each site, and a step adds 1 to its own number. So in the end the
model itself shows with which weight each step has counted. That is compared with the messages and the rounds
that the server has received.

The sites take a step every 20, 50 and 250 ms, in rounds of 6 s with `quorum=1`. They start at different
times, their clocks are up to a day apart, and they meet in a sealed folder on a local S3 server.
"""

import contextlib
import dataclasses
import io
import json
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import jax.numpy as jnp
import numpy as np
import optax
import tyro

import jaxdist as jd
from benchmarks.harness.s3_server import BUCKET, has_seaweedfs, serve_bucket
from jaxdist.sites import sealing
from jaxdist.sites.folder import agreement, message_headers, rounds
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.storage import run_files

STEP_SECONDS = 0.02, 0.05, 0.25
HOLD, HELD_STEPS, HELD_SECONDS = "hold", 150, 0.8
SITES, KINDS = len(STEP_SECONDS), ("kill", "freeze", "damage")
FOLDER = "soak"
CLOSE = 0.1  # the largest difference between a site's shares of the weight and of the work
PATIENCE_SECONDS = 240.0  # for the next round
SITE = """
import sys, time
real, skew = time.time, float(sys.argv.pop(1))
time.time = lambda: real() + skew
from jaxdist.cli.main import main
sys.exit(main())
"""

Burst = dict[str, int]  # faults that strike at the same time: by their kind, the site


@dataclasses.dataclass(frozen=True)
class Places:
    """A stream whose batches take their time, and name the site and the step.

    Attributes:
      steps: of the training.
      hold: while this file exists the last steps are slow, so that all faults strike also on a busy machine.
    """

    steps: int
    hold: Path
    workers = SITES

    def batch(self, step: int, *, workers: Any = None) -> dict[str, np.ndarray]:
        """The batch of a step for some workers, of which each site has one."""
        sites = [*(range(SITES) if workers is None else workers)]
        is_held = step > self.steps - HELD_STEPS and self.hold.exists()
        time.sleep(HELD_SECONDS if is_held else STEP_SECONDS[sites[0]])
        return {"place": np.array([[[site, step]] for site in sites], np.int32)}


def experiment(*, site: int, steps: int, round_seconds: float, key_file: str) -> jd.Experiment:
    """A site whose model counts the steps of all sites."""
    task = jd.tasks.Task(
        init=lambda key: jnp.zeros((SITES, steps), jnp.float32),
        loss_fn=lambda counts, batch, key: (-counts[tuple(batch["place"][0])], {}),
        stream=Places(steps, Path(key_file).with_name(HOLD)),
    )
    timing: dict[str, Any] = {"quorum": 1, "round_seconds": round_seconds, "key_file": key_file}
    return jd.Experiment(
        algorithm=jd.diloco(optax.sgd(1.0), optax.sgd(1.0), period=steps),
        task=task,
        steps=steps,
        workers=SITES,
        save_every=100,
        steps_per_call=1,
        writers=(),
        joint=jd.Joint(f"s3://{BUCKET}/{FOLDER}", site=site, sites=SITES, **timing),
    )


class Witness:
    """An S3 server that keeps all rounds and heads, which the sites delete, and damages messages on request.

    Attributes:
      to_damage: the sites whose next message gets a wrong byte, and whether in its head.
      rounds: by their numbers.
      heads: the site, the round and the stamp of each message, by its token.
      spoiled: the tokens of the damaged messages.
    """

    def __init__(self, application: Any, key: bytes) -> None:
        self.to_damage: dict[int, bool] = {}
        self.rounds: dict[int, rounds.Round] = {}
        self.heads: dict[str, tuple[int, int, message_headers.Header]] = {}
        self.spoiled: set[str] = set()
        self._application, self._lock = application, threading.Lock()
        self._shared = Shared(Path(FOLDER), key)

    def __call__(self, environ: dict[str, Any], start_response: Any) -> list[bytes]:
        """Answers a request; with moto one at a time, because it does not create an object atomically."""
        name = environ["PATH_INFO"].removeprefix(f"/{BUCKET}/{FOLDER}/")
        size, statuses = int(environ.get("CONTENT_LENGTH") or 0), []
        sent = environ["wsgi.input"].read(size)
        if len(sent) < size:  # its site was killed
            start_response("400 Bad Request", [])
            return []

        def noted(status: str, *rest: Any) -> Any:
            statuses.append(status)
            return start_response(status, *rest)

        is_put = environ["REQUEST_METHOD"] == "PUT"
        with self._lock:
            is_damaged = is_put and self._is_to_damage(name)
        stored = sent[:-1] + bytes([sent[-1] ^ 1]) if is_damaged else sent
        with contextlib.nullcontext() if has_seaweedfs() else self._lock:
            answer = [*self._application(environ | {"wsgi.input": io.BytesIO(stored)}, noted)]
        if is_put and statuses[0].startswith("200"):
            with self._lock:
                self._note(name, sent, is_damaged)
        return answer

    def _is_to_damage(self, name: str) -> bool:
        match = re.match(rf"{message_headers.MESSAGES}/(\d+)/", name)
        if not match or self.to_damage.get(int(match[1])) != name.endswith(message_headers.HEAD):
            return False
        del self.to_damage[int(match[1])]
        return True

    def _note(self, name: str, data: bytes, is_damaged: bool) -> None:
        if name in (agreement.EARLY_RECORD, run_files.JOINT_RECORD):
            training = json.loads(data)[agreement.TRAINING]
            self._shared = dataclasses.replace(self._shared, training=training)
        elif name.startswith((message_headers.MESSAGES, message_headers.SNAPSHOTS, rounds.ROUNDS)):
            plain = self._shared.unseal(name, data)
            if match := re.fullmatch(rf"{rounds.ROUNDS}/(\d+)", name):
                self.rounds[int(match[1])] = rounds.from_json(json.loads(plain), int(match[1]))
            elif match := re.fullmatch(
                rf"{message_headers.MESSAGES}/(\d+)/(\d+){message_headers.HEAD}", name
            ):
                stamp = rounds.parse_fields(message_headers.Header, json.loads(plain)["stamp"])
                self.heads[stamp.token] = int(match[1]), int(match[2]), stamp
                self.spoiled |= {stamp.token} if is_damaged else set()
            elif is_damaged:
                self.spoiled.add(name.rpartition("/")[2].partition(".")[0])


@contextlib.contextmanager
def serving(key: bytes) -> Iterator[tuple[Witness, dict[str, str]]]:
    """A bucket on loopback, and the environment in which the sites find it."""
    witnesses: list[Witness] = []

    def watch(application: Any) -> Witness:
        witnesses.append(Witness(application, key))
        return witnesses[0]

    with serve_bucket(watch) as environment:
        # Otherwise the server would notice a damaged upload.
        environment["AWS_REQUEST_CHECKSUM_CALCULATION"] = "when_required"
        with mock.patch.dict(os.environ, environment):
            yield witnesses[0], environment


class Sites:
    """The processes of the sites."""

    def __init__(self, room: Path, words: list[str], environment: dict[str, str]) -> None:
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self._room, self._words, self._environment = room, words, environment

    def start(self, site: int, skew_seconds: float) -> None:
        """Starts a site, or starts it again."""
        command = [sys.executable, "-c", SITE, str(skew_seconds), "train", __file__, *self._words]
        command += [f"--site={site}", f"--workdir={self._room / str(site)}"]
        with (self._room / f"{site}.log").open("ab") as log:
            self.processes[site] = subprocess.Popen(
                command, stdout=log, stderr=log, env=self._environment
            )

    def kill(self, site: int) -> None:
        """Ends a site with SIGKILL."""
        process = self.processes.pop(site)
        process.kill()
        process.wait()

    def until(self, condition: Callable[[], Any], progress: Callable[[], Any]) -> None:
        """Waits for a condition, as long as no site fails and `progress()` changes now and then."""
        seen, since = progress(), time.monotonic()
        while not condition():
            if progress() != seen:
                seen, since = progress(), time.monotonic()
            has_failed = any(process.poll() for process in self.processes.values())
            if has_failed or time.monotonic() - since > PATIENCE_SECONDS:
                logs = (log.read_text()[-3000:] for log in sorted(self._room.glob("*.log")))
                raise SystemExit("a site has failed, or all wait:\n" + "\n".join(logs))
            time.sleep(0.05)

    def have_ended(self) -> bool:
        """Whether all have ended without an error."""
        return all(process.poll() == 0 for process in self.processes.values())


def random_bursts(draw: random.Random, number: int) -> Iterator[Burst]:
    """One, two or three faults at a time."""
    for _ in range(number):
        count = draw.choice([1, 1, 1, 2, 2, 3])
        yield dict(zip(draw.sample(KINDS, count), draw.sample(range(SITES), count), strict=True))


def disturb(
    sites: Sites,
    witness: Witness,
    bursts: Iterable[Burst],
    draw: random.Random,
    *,
    seconds: float,
) -> Counter[str]:
    """Starts the sites and lets the faults strike; returns the number of each kind.

    Time is counted in rounds of some `seconds`, so that a busy machine sees the same faults.
    """

    def after(count: int, condition: Callable[[], Any] = lambda: True) -> None:
        goal = len(witness.rounds) + count
        sites.until(lambda: len(witness.rounds) >= goal and condition(), progress)

    def progress() -> int:
        return len(witness.rounds)

    def start(site: int) -> None:
        sites.start(site, draw.uniform(-12, 12) * 3600)

    def are_back(jobs: Iterable[int]) -> Callable[[], bool]:
        since, awaited = len(witness.rounds), {*jobs}
        return lambda: (
            awaited
            <= {site for n, x in [*witness.rounds.items()] if n > since for site in x.members()}
        )

    for site in range(SITES):
        start(site)
        time.sleep(draw.uniform(0.25, 1) * seconds)
    after(0, are_back(range(SITES)))
    struck: Counter[str] = Counter()
    for burst in bursts:
        time.sleep(draw.uniform(0, seconds))
        for kind, site in burst.items():
            if kind == "kill":
                sites.kill(site)
                start(site)
            elif kind == "freeze":
                sites.processes[site].send_signal(signal.SIGSTOP)
            else:
                witness.to_damage[site] = draw.random() < 0.5
        if "freeze" in burst:
            after(draw.randint(1, 2))
            time.sleep(draw.uniform(0, seconds))
            sites.processes[burst["freeze"]].send_signal(signal.SIGCONT)
        after(0, lambda: not witness.to_damage)
        after(0, are_back(burst.values()))
        struck.update(burst.keys())
    return struck


def audit(witness: Witness, models: list[np.ndarray]) -> dict[str, Any]:
    """Compares the models of the sites with what the server has received.

    A damaged message may count once, if its own site has decided the round: the others then take its model.
    """
    deliveries = [x for chosen in witness.rounds.values() for x in chosen.deliveries]
    counts, expected = Counter(x.token for x in deliveries), np.zeros_like(models[0])
    for x in deliveries:
        site, _, stamp = witness.heads[x.token]
        expected[site, stamp.step - stamp.steps : stamp.step] += x.weight
    sound = witness.heads.keys() - witness.spoiled
    # A site writes a damaged message again. If the others have left it out by then, it was not lost.
    damaged = {witness.heads[token][:2] for token in witness.spoiled & witness.heads.keys()}
    too_late = {token for token in sound - counts.keys() if witness.heads[token][:2] in damaged}
    weights = np.bincount([x.site for x in deliveries], [x.weight for x in deliveries], SITES)
    sent = witness.heads.values()
    work = np.bincount([site for site, _, _ in sent], [x.steps for _, _, x in sent], SITES)
    weights, work = weights / weights.sum(), work / work.sum()
    return {
        "rounds": len(witness.rounds),
        "updates": len(witness.heads),
        "late": sum(x.number < n for n, each in witness.rounds.items() for x in each.deliveries),
        "damaged_and_left_out": len(witness.spoiled - counts.keys()),
        "written_again_too_late": len(too_late),
        "lost": len(sound - counts.keys() - too_late),
        "counted_twice": sum(count > 1 for count in counts.values()),
        "one_model": all(np.array_equal(models[0], other) for other in models[1:]),
        "model_has_the_counted_steps": bool(np.allclose(models[0], expected, atol=1e-5)),
        "weight": weights.round(3).tolist(),
        "work": work.round(3).tolist(),
    }


def is_sound(result: dict[str, Any], *, close: float = CLOSE) -> bool:
    """Whether the result of `audit` shows one model, in which every update has counted once and fairly."""
    is_fair = np.allclose(result["weight"], result["work"], atol=close)
    is_once = not result["lost"] and not result["counted_twice"]
    return result["one_model"] and result["model_has_the_counted_steps"] and is_once and is_fair


def soak(
    room: Path,
    bursts: Iterable[Burst],
    *,
    seed: int,
    steps: int,
    round_seconds: float,
    base: dict[str, str],
) -> dict[str, Any]:
    """Trains under faults in a folder, with a `base` for the environment of the sites; see `audit`."""
    (room / "sites.key").write_text(sealing.new_key())
    (room / HOLD).touch()
    key = sealing.read_key(room / "sites.key") or b""
    words = [f"--steps={steps}", f"--round-seconds={round_seconds}", f"--key-file={room}/sites.key"]
    with serving(key) as (witness, environment):
        sites, draw = Sites(room, words, base | environment), random.Random(seed)
        try:
            struck = disturb(sites, witness, bursts, draw, seconds=round_seconds)
            (room / HOLD).unlink()
            sites.until(sites.have_ended, lambda: len(witness.rounds))
        finally:
            for site in [*sites.processes]:
                sites.kill(site)
    models = [np.asarray(jd.load_model(room / str(site)).params) for site in range(SITES)]
    server = "SeaweedFS" if has_seaweedfs() else "moto"
    return {"server": server, "faults": dict(struck), **audit(witness, models)}


def main(
    *, seed: int = 0, bursts: int = 12, steps: int = 15_000, round_seconds: float = 6.0
) -> None:
    """Prints the audit as JSON, and fails unless it is sound.

    Args:
      seed: of the faults, the start times and the clocks.
      bursts: how often faults strike.
      steps: of the fastest site.
      round_seconds: the time of a round.
    """
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    base = {**os.environ, "PYTHONPATH": str(Path(jd.__file__).parents[1]), "JAX_PLATFORMS": "cpu"}
    with tempfile.TemporaryDirectory(prefix="jaxdist-sites-") as room:
        result = soak(
            Path(room),
            random_bursts(random.Random(seed), bursts),
            seed=seed,
            steps=steps,
            round_seconds=round_seconds,
            base=base,
        )
    print(json.dumps(result))
    sys.exit(not is_sound(result))


if __name__ == "__main__":
    tyro.cli(main)
