"""Runs sites in a private network, whose only link can be slowed and counted, with an S3 server (moto).

It needs root, util-linux and iproute2. No process outlives a run, because it has its own process namespace.
"""

import collections
import contextlib
import importlib
import io
import json
import logging
import os
import re
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil

from jaxdist.errors import Refused

ROOT = Path(__file__).resolve().parents[2]
PORT, FAST_MEGABITS, PATIENCE_SECONDS = 9000, 30_000, 300.0
ENVIRONMENT = {
    "AWS_ENDPOINT_URL": f"http://127.0.0.1:{PORT}",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_DEFAULT_REGION": "us-east-1",
    "AWS_ACCESS_KEY_ID": "a",
    "AWS_SECRET_ACCESS_KEY": "b",
    "GLOO_SOCKET_IFNAME": "lo",
    "JAX_PLATFORMS": "cpu",
    "NO_GCE_CHECK": "true",
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
    "PYTHONPATH": str(ROOT),
    "TORCHFT_USE_OTEL": "false",
}


def isolated(function: Callable[..., Any], **options: Any) -> Any:
    """Returns `function(network, **options)` from a process in a new `Network`; all values are JSON.

    Raises:
      Refused: the namespaces cannot be made, or the function has failed.
    """
    command = ["setpriv", "--pdeathsig", "KILL"]
    command += ["unshare", "--net", "--uts", "--pid", "--mount-proc", "--kill-child"]
    try:
        subprocess.run([*command, "tc", "qdisc"], check=True, capture_output=True)
    except OSError, subprocess.CalledProcessError:
        raise Refused("a private network needs root, util-linux and iproute2") from None
    command += [sys.executable, "-c", f"import {__name__} as x; x._inside()"]
    kept = {name: x for name, x in os.environ.items() if not re.search("(?i)proxy|^AWS_", name)}
    with tempfile.TemporaryDirectory() as folder:
        call = json.dumps([function.__module__, function.__name__, folder, options])
        environment = kept | ENVIRONMENT | {"XDG_STATE_HOME": folder}
        ended = subprocess.run(
            [*command, call], env=environment, stdout=subprocess.PIPE, check=False
        )
    if ended.returncode:
        raise Refused(f"{function.__name__} has failed with {options}; its message is above")
    return json.loads(ended.stdout)


def _inside() -> None:
    module, name, folder, options = json.loads(sys.argv[1])
    socket.sethostname("localhost")
    _output("ip link set lo up")
    _output("tc qdisc add dev lo root handle 1: htb default 1")
    network = Network(Path(folder))
    network.limit(FAST_MEGABITS)
    print(json.dumps(getattr(importlib.import_module(module), name)(network, **options)))


def _output(command: str) -> str:
    return subprocess.check_output(command.split(), text=True)


class Network:
    """The link and the processes of one run.

    Attributes:
      folder: the temporary folder in which the processes run and log.
      requests: how many of each kind the S3 server has received.
      peak_bytes: the most memory that each process had with its children, without mapped files.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.requests: collections.Counter[str] = collections.Counter()
        self.peak_bytes: collections.Counter[str] = collections.Counter()
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def limit(self, megabits: float) -> None:
        """Sets the rate that all processes share, for both directions together."""
        rate = f"rate {round(megabits * 1000)}kbit burst 256k cburst 256k quantum 65536"
        _output(f"tc class replace dev lo parent 1: classid 1:1 htb {rate}")

    def sent_bytes(self) -> int:
        """What has crossed the link, with all headers."""
        return int(re.findall(r"Sent (\d+)", _output("tc -s class show dev lo"))[0])

    def listens(self, port: int) -> bool:
        """Whether a server has opened a port."""
        return f":{port} " in _output("ss -ltn")

    def bucket(self) -> str:
        """Starts the S3 server, and returns the URL of a folder in it."""
        import boto3
        from moto.server import create_backend_app
        from werkzeug.serving import make_server

        application, lock = create_backend_app("s3"), threading.Lock()

        def answer(request: dict[str, Any], start_response: Any) -> list[bytes]:
            body = io.BytesIO(request["wsgi.input"].read(int(request.get("CONTENT_LENGTH") or 0)))
            with lock:  # moto does not create an object atomically.
                is_listing = "list-type" in request["QUERY_STRING"]
                self.requests["LIST" if is_listing else request["REQUEST_METHOD"]] += 1
                return [*application(request | {"wsgi.input": body}, start_response)]

        logging.getLogger("werkzeug").setLevel(logging.ERROR)
        server = make_server("127.0.0.1", PORT, answer, threaded=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        boto3.client("s3").create_bucket(Bucket="bucket")
        return "s3://bucket/model"

    def start(self, name: str, *command: Any) -> None:
        """Starts a process."""
        with (self.folder / f"{name}.log").open("ab") as log:
            self._processes[name] = subprocess.Popen(
                [*map(str, command)], cwd=self.folder, stdout=log, stderr=log
            )

    def kill(self, name: str) -> None:
        """Ends a process with SIGKILL."""
        self._processes[name].kill()
        self._processes.pop(name).wait()

    def has_ended(self) -> bool:
        """Whether all processes have succeeded."""
        return all(process.poll() == 0 for process in self._processes.values())

    def wait(
        self, is_done: Callable[[], Any], seconds: float = PATIENCE_SECONDS, every: float = 0.1
    ) -> None:
        """Samples the memory until a condition holds. It exits with the logs if a process fails."""
        end = time.monotonic() + seconds
        while not is_done():
            failed = [name for name, process in self._processes.items() if process.poll()]
            if failed or time.monotonic() > end:
                for name in failed or self._processes:
                    log = (self.folder / f"{name}.log").read_text("utf-8")
                    print(f"{name}: {log[-3000:]}", file=sys.stderr)
                sys.exit(f"{failed[0]} has failed" if failed else f"not done after {seconds:g} s")
            for name, process in self._processes.items():
                self.peak_bytes[name] = max(self.peak_bytes[name], _memory_bytes(process.pid))
            time.sleep(every)

    def records(self, name: str) -> list[dict[str, Any]]:
        """The complete lines of a JSON Lines file that a process writes."""
        file = self.folder / name
        return [*map(json.loads, file.read_text("utf-8").split("\n")[:-1])] if file.exists() else []


def _memory_bytes(pid: int) -> int:
    total = 0
    with contextlib.suppress(OSError, psutil.Error):
        for member in pid, *(x.pid for x in psutil.Process(pid).children(recursive=True)):
            status = Path(f"/proc/{member}/status").read_text("utf-8")
            total += 1024 * sum(map(int, re.findall(r"Rss(?:Anon|Shmem):\s+(\d+)", status)))
    return total
