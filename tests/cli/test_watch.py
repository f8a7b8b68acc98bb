"""`jaxdist watch`: what it shows of runs is what they recorded, and its page is read by nobody else."""

import http.client
import json
import os
import pty
import re
import socket
import struct
import threading
import time

import pytest
import runs
from stand_ins.manual_clock import ManualClock

from jaxdist.cli import main, watch
from jaxdist.errors import Refused
from jaxdist.processes.supervise import server
from jaxdist.run.reports import live_page, progress, tail_metrics
from jaxdist.run.reports.comparison import Run
from jaxdist.sites import sealing
from jaxdist.sites.folder import agreement, fact_checks, rounds
from jaxdist.sites.key_files import Keys
from jaxdist.storage import file_lock

RECORD = {"config": "a.py", "source": "", "better": {"test": "higher"}}


def write(folder, *steps, of=100, mode="w", **keywords):
    """Writes lines as a run of jaxdist does, ten steps a second."""
    folder.mkdir(parents=True, exist_ok=True)
    record = {**RECORD, "steps": of, "keywords": keywords}
    (folder / "experiment.json").write_text(json.dumps(record))
    with (folder / "metrics.jsonl").open(mode) as file:
        for step in steps:
            line = {"step": step, "loss": 1 / step, "bytes_sent": 1000 * step, "seconds": step / 10}
            file.write(json.dumps(line | {"test/accuracy": step / of}) + "\n")


def table(text):
    """The rows of a plain table by the name of the run, each by the head of its column."""
    head, *rows = [re.split(r"\s{2,}", line.strip()) for line in text.splitlines()]
    return {row[0]: dict(zip(head, row, strict=True)) for row in rows}


def test_without_a_terminal_all_runs_below_a_folder_are_printed_once(tmp_path, capsys):
    write(tmp_path / "a", *range(1, 101))
    write(tmp_path / "sweep" / "rate=1", *range(1, 51))
    (tmp_path / ".hidden").mkdir()
    write(tmp_path / ".hidden" / "b", 1)
    with file_lock.hold_lock(tmp_path / "sweep" / "rate=1" / "lock", folder=tmp_path):
        assert main.main(["watch", str(tmp_path)]) == 0
    shown = table(capsys.readouterr().out)
    assert [*shown] == ["a", "sweep/rate=1"]
    assert shown["a"] == {
        "run": "a", "step": "100/100", "phase": "finished", "left": "-", "loss": "0.0100",
        "test/accuracy": "1.0000", "sent": "100.0 kB", "steps/s": "-",
    }  # fmt: skip
    row = shown["sweep/rate=1"]
    assert [row[name] for name in ("step", "phase", "left", "steps/s")] == [
        "50/100", "training", "0:05", "10",
    ]  # fmt: skip


def test_links_in_a_folder_add_no_runs(tmp_path, capsys):
    write(tmp_path / "runs" / "a", 1)
    write(tmp_path / "others" / "b", 1)
    links = {"latest": "a", "others": "../others", "b": "../others/b", "all": "."}
    for name, target in links.items():
        (tmp_path / "runs" / name).symlink_to(target)
    assert main.main(["watch", str(tmp_path / "runs"), str(tmp_path / "runs" / "latest")]) == 0
    assert len(table(capsys.readouterr().out)) == 1
    # A link that is asked for is followed.
    assert main.main(["watch", str(tmp_path / "runs" / "others")]) == 0
    assert "1/100" in capsys.readouterr().out


def test_a_run_that_nobody_trains_any_more_is_interrupted(tmp_path):
    write(tmp_path, 1, 2)
    run = progress.read("a", tmp_path, lines=runs.lines(tmp_path), now=time.time())
    assert (run.phase, run.goes_on, run.seconds_left) == ("interrupted", False, None)


def test_the_phase_and_the_stragglers_of_a_run_are_shown(tmp_path, capsys, monkeypatch):
    clock = ManualClock(monkeypatch, watch)
    write(tmp_path, 1)
    (tmp_path / "status").mkdir()
    for number, silent in enumerate((0, 60)):
        status = {
            "process": number, "processes": 2, "pid": 10 + number, "host": "h", "phase": "save",
            "time": clock.time() - silent, "step": 7, "lasted": 0.1, "steps_per_second": 2.0,
            "restarts": 0,
        }  # fmt: skip
        (tmp_path / "status" / f"{number}.json").write_text(json.dumps(status))
    with file_lock.hold_lock(tmp_path / "lock", folder=tmp_path):
        assert main.main(["watch", str(tmp_path)]) == 0
    rows, note = capsys.readouterr().out.rstrip().rsplit("\n", 1)
    assert note == f"{tmp_path}: process 1: silent for 60 s"
    row = table(rows)[str(tmp_path)]
    assert (row["step"], row["phase"], row["left"]) == ("7/100", "save", "0:46")


def test_new_runs_and_new_records_are_read_and_removed_records_forgotten(tmp_path):
    write(tmp_path / "a", 1, 2)
    read = tail_metrics.follow_runs([tmp_path])

    def steps():
        return {name: [line["step"] for line in lines] for name, (_, lines) in read().items()}

    assert list(steps().values()) == [[1, 2]]
    write(tmp_path / "a", 3, mode="a")
    write(tmp_path / "b", 1)
    with (tmp_path / "b" / "metrics.jsonl").open("a") as file:
        file.write('{"step": 2')  # it is being written
    assert steps() == {"a": [1, 2, 3], "b": [1]}
    write(tmp_path / "a", 1)  # as a run that resumes from step 1
    write(tmp_path / "a", 2, 3, 4, 5, mode="a", of=50)
    assert steps()["a"] == [1, 2, 3, 4, 5] == [line["step"] for line in runs.lines(tmp_path / "a")]


def test_only_new_records_are_read(tmp_path):
    write(tmp_path, *range(1, 51))
    read = tail_metrics.follow(tmp_path)
    assert len(read()) == 50
    with (tmp_path / "metrics.jsonl").open("r+") as file:
        file.write(" " * 20)  # over the first line
    write(tmp_path, 51, mode="a")
    assert [line["step"] for line in read()] == [*range(1, 52)]


@pytest.mark.parametrize("columns", [60, 160])
def test_on_a_terminal_it_draws_until_the_runs_have_ended(tmp_path, monkeypatch, columns):
    write(tmp_path / "run", *range(1, 51))
    monkeypatch.setenv("COLUMNS", str(columns))
    monkeypatch.setenv("TERM", "xterm")
    leader, follower = pty.openpty()
    monkeypatch.setattr(watch, "LEAST_SECONDS", 0.01)
    with os.fdopen(follower, "w") as screen, monkeypatch.context() as patch:
        patch.setattr("sys.stdout", screen)
        with file_lock.hold_lock(tmp_path / "sweep.lock", folder=tmp_path):
            thread = threading.Thread(target=watch.run, args=[(tmp_path,)])
            thread.start()
            thread.join(0.2)
            assert thread.is_alive()
        thread.join(20)
        assert not thread.is_alive()
    text = re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", os.read(leader, 1 << 20).decode())
    os.close(leader)
    for words in ("█", "50/100", "interrupted", "0.0200", "test/accuracy", "50.0 kB"):
        assert words in text


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ([], "needs a run"),
        (["none"], "none does not exist, or holds no run"),
        (["empty"], "empty holds no run: expected the folder of a run"),
        (["run", "--http", "example.com:80"], "expected an IPv4 address and a port"),
        (["run", "--http", "127.0.0.1:99999"], "expected an IPv4 address and a port"),
        (["run", "--http", "192.0.2.1:8000"], "write --http 127.0.0.1:8000"),
    ],
)
def test_invalid_watch_arguments_are_rejected_with_a_one_line_error(
    tmp_path, monkeypatch, capsys, words, message
):
    monkeypatch.chdir(tmp_path)
    write(tmp_path / "run", 1)
    (tmp_path / "empty").mkdir()
    assert main.main(["watch", *words]) == 2
    error = capsys.readouterr().err
    assert message in error
    assert error.count("\n") == 1


@pytest.fixture
def served(monkeypatch):
    """Starts a server of some runs; returns `ask(method, path, host)` -> status, headers, text."""
    monkeypatch.setattr(live_page, "LEAST_SECONDS", 0.0)
    monkeypatch.setattr(live_page, "SHARE", 1e9)
    started = []

    def start(read):
        listening = server.make_server(("127.0.0.1", 0), {"/": live_page.live(read)})
        thread = threading.Thread(target=listening.serve_forever, args=[0.01])
        thread.start()
        started.append((listening, thread))
        port = listening.server_port

        def ask(method="GET", path="/", host=f"127.0.0.1:{port}"):
            connection = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
            connection.putrequest(method, path, skip_host=True)
            if host is not None:
                connection.putheader("Host", host)
            connection.endheaders()
            answer = connection.getresponse()
            text = answer.read().decode()
            connection.close()
            return answer.status, dict(answer.getheaders()), text

        return ask

    yield start
    for listening, thread in started:
        listening.shutdown()
        listening.server_close()
        thread.join()


def made(steps):
    lines = [{"step": n, "loss": 1 / n, "bytes_sent": n, "seconds": n} for n in range(1, steps + 1)]
    return Run(lines, {**RECORD, "keywords": {}})


def test_the_page_shows_new_steps_and_new_runs_and_says_that_it_is_new(served):
    known = {}
    ask = served(lambda: known)
    assert "0 runs of jaxdist" in ask()[2]
    known["runs/a"] = made(10)
    status, headers, text = ask()
    assert status == 200
    assert "1 run of jaxdist" in text
    version = re.search(r'data-version="(\w+)"', text)[1]
    assert headers["ETag"] == f'"{version}"'
    assert ask("HEAD")[1]["ETag"] == headers["ETag"]
    known.update({"runs/a": made(11), "runs/b": made(3)})
    _, newer, text = ask("HEAD")
    assert newer["ETag"] != headers["ETag"]
    assert text == ""
    assert "2 runs of jaxdist" in ask()[2]


def test_the_page_is_not_rebuilt_for_each_request(served, monkeypatch):
    monkeypatch.setattr(live_page, "LEAST_SECONDS", 60.0)
    reads = []
    ask = served(lambda: reads.append(1) or {"runs/a": made(len(reads))})
    assert ask()[2] == ask()[2]
    assert len(reads) == 1


def test_the_browser_stores_nothing_and_runs_only_the_script_of_the_page(served):
    _, headers, text = served(lambda: {"runs/a": made(9)})()
    assert headers["Cache-Control"] == "no-store"
    policy = headers["Content-Security-Policy"]
    written = re.search(r'http-equiv="Content-Security-Policy" content="(.*?)"', text)[1]
    assert policy.startswith(written)
    assert "default-src 'none'" in policy
    assert "frame-ancestors 'none'" in policy


@pytest.mark.parametrize(
    ("method", "path", "host", "status"),
    [
        ("GET", "/?x=1", "localhost", 200),
        ("GET", "/", "evil.example", 403),
        ("GET", "/", "evil.example:127.0.0.1", 403),
        ("GET", "/", "localhost.evil.example:80", 403),
        ("HEAD", "/", "evil.example", 403),
        ("GET", "/", None, 403),
        ("GET", "/metrics.jsonl", "localhost", 404),
        ("GET", "/../../etc/passwd", "localhost", 404),
        ("GET", "http://evil.example/", "localhost", 404),
        ("POST", "/", "localhost", 501),
        ("DELETE", "/", "localhost", 501),
    ],
)
def test_only_the_page_is_served_and_only_for_the_right_host_header(
    served, method, path, host, status
):
    answer = served(lambda: {"runs/secret": made(9)})(method, path, host)
    assert answer[0] == status
    assert ("secret" in answer[2]) == (status == 200)


@pytest.mark.parametrize(
    "request_text", ["", "GET / HT", "GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"]
)
def test_a_client_that_hangs_up_prints_nothing(monkeypatch, capfd, request_text):
    ended = threading.Event()
    with server.make_server(
        ("127.0.0.1", 0), {"/": lambda: server.Response(b"x" * 10_000_000, {})}
    ) as listening:
        close = listening.shutdown_request
        monkeypatch.setattr(listening, "shutdown_request", lambda of: (close(of), ended.set()))
        thread = threading.Thread(target=listening.serve_forever, args=[0.01])
        thread.start()
        client = socket.create_connection(("127.0.0.1", listening.server_port))
        client.sendall(request_text.encode())
        # Closed so, it answers everything that still comes with a reset.
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.close()
        assert ended.wait(20)
        listening.shutdown()
        thread.join()
    assert capfd.readouterr().err == ""


def test_an_error_of_the_server_itself_is_printed(served, capfd):
    with pytest.raises(http.client.RemoteDisconnected):
        served(lambda: {"runs/a": None})()
    assert "AttributeError" in capfd.readouterr().err


def test_a_port_in_use_is_rejected_and_another_is_suggested(served):
    with server.make_server(("127.0.0.1", 0), {}) as listening:
        port = listening.server_port
        with pytest.raises(
            Refused, match=f"127.0.0.1:{port}: Address already in use; write --http"
        ):
            server.make_server(("127.0.0.1", port), {})


@pytest.mark.parametrize(("address", "warned"), [("127.0.0.1:0", False), ("0.0.0.0:0", True)])
def test_another_address_than_loopback_is_warned_of(tmp_path, monkeypatch, capsys, address, warned):
    def interrupted(self):
        raise KeyboardInterrupt

    write(tmp_path, 1)
    monkeypatch.setattr(server.ThreadingHTTPServer, "serve_forever", interrupted)
    assert main.main(["watch", str(tmp_path), "--http", address]) == 0
    printed = capsys.readouterr()
    assert "shows the runs until Ctrl-C" in printed.out
    assert ("anyone on the network" in printed.err) == warned


def test_the_page_has_the_table_of_sealed_sites_after_their_end(tmp_path, monkeypatch):
    root, run, key_file, pages = tmp_path / "joint", tmp_path / "run", tmp_path / "sites.key", []

    def one_request(self):
        connection = http.client.HTTPConnection("127.0.0.1", self.server_port, timeout=60)
        connection.request("GET", "/")
        self.handle_request()
        pages.append(connection.getresponse().read().decode())
        connection.close()

    write(run, 1)
    key_file.write_text(sealing.new_key())
    key = sealing.read_key(key_file)
    fact_checks.record(root, {"jobs": 2}, keys=Keys(key))
    agreement.join(root, run, taken=0, version="", key_file=key_file)
    sums = [rounds.Totals(40, 40, 0, 0, 100 * x, 100 * x, x, x, x) for x in (30, 10)]
    rounds.decide(
        agreement.load_training(root, Keys(key))[0],
        40,
        rounds.Round([0, 1], totals=sums, summed=40),
    )
    monkeypatch.setattr(server.ThreadingHTTPServer, "serve_forever", one_request)
    assert main.main(["watch", str(run), "--http", "127.0.0.1:0"]) == 0
    assert "<h2>Sites</h2>" in pages[0]
    assert re.search(r"1 +40 of 40 rounds +25 % +25 % +1,000", pages[0])
