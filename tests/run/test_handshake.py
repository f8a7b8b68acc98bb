"""Processes that are not the same, or not all there, or not alone, are told before the first step."""

import re
import socket

import psutil
import pytest
import runs

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def both(first, second):
    return [runs.ended(process, seconds=120) for process in (first, second)]


def test_another_config_in_one_process_is_a_table_that_both_print(tmp_path):
    config, port = runs.small(tmp_path), runs.free_port()
    first = runs.join(0, port, config, tmp_path / "run")
    second = runs.join(1, port, config, tmp_path / "run", "--seed", "1")

    def list_listeners():
        sockets = psutil.net_connections("tcp")
        return {x.laddr.ip for x in sockets if x.status == "LISTEN" and x.laddr.port == port}

    # As the kernel has it, and not only as JAX was told.
    assert runs.until(list_listeners) <= {"127.0.0.1", "::ffff:127.0.0.1"}
    ends = both(first, second)
    tables = [re.search(r"( +keywords .*)(\nprocess .*){2}", err)[0] for _, _, err in ends]
    assert tables[0] == tables[1]
    assert "data" in tables[0].split("\n")[0], "another seed draws other examples"
    for code, _, err in ends:
        assert code == 2, err
        assert "the processes differ in keywords, data (table above)" in err


@pytest.mark.parametrize(
    ("more", "words"),
    [
        ({"JAX_NUM_PROCESSES": "3"}, "processes"),
        (
            {"JAXDIST_TEST_FAULTS": "1", "JAXDIST_TEST_VERSIONS": '{"jaxdist": "0.0.1"}'},
            "jaxdist",
        ),
    ],
)
def test_another_count_or_version_in_one_process_is_rejected_by_both(tmp_path, more, words):
    config, port = runs.small(tmp_path), runs.free_port()
    ends = both(
        runs.join(0, port, config, tmp_path / "run"),
        runs.join(1, port, config, tmp_path / "run", **more),
    )
    for code, _, err in ends:
        assert code == 2, err
        assert f"the processes differ in {words} (table above)" in err


def test_a_missing_process_is_waited_for_with_a_message_and_not_forever(tmp_path):
    config, port = runs.small(tmp_path), runs.free_port()
    present = [
        runs.join(i, port, config, tmp_path / "run", processes=3, JAXDIST_START_SECONDS="40")
        for i in (0, 2)
    ]
    for process, (code, _, err) in zip((0, 2), both(*present), strict=True):
        assert code == 2, err
        assert f"[process {process}] step 0: waiting for the other processes (" in err
        assert "start the same command once for each process (on TPU VMs: --worker=all)" in err
        if process == 0:
            words = "2 of 3 processes connected (127.0.0.1, 127.0.0.1) in 30 s: start the same"
            assert words in err, "once while it waits"
            # The other one may be gone a moment earlier.
            assert re.search(r" of 3 processes connected .* in 40 s: start the same", err)


def test_a_process_that_is_missing_under_a_supervisor_may_come_in_the_next_attempt(tmp_path):
    config, errors = runs.small(tmp_path), tmp_path / "errors"
    errors.mkdir()
    more = {"JAXDIST_START_SECONDS": "5", "JAXDIST_ERRORS": str(errors)}
    code, _, err = runs.ended(
        runs.join(0, runs.free_port(), config, tmp_path / "run", **more), seconds=120
    )
    # Not 2, after which a supervisor starts nobody again (tests/processes/supervise/test_launch.py).
    assert code == 75, err
    assert "[process 0] 1 of 2 processes connected (127.0.0.1) in 5 s: start the same" in err


def test_a_port_in_use_gives_a_one_line_error(tmp_path):
    config = runs.small(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        code, _, err = runs.ended(runs.join(0, port, config, tmp_path / "run"))
    assert code == 2
    assert f"port {port} is not free; write another port" in err
    assert not (tmp_path / "run").exists(), "said before anything else is done"
