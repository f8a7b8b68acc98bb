"""Plants random faults in copies of the checkout, one at a time, and runs the nearest tests of each."""

import json
import os
import queue
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.source_tree import ROOT, list_files

from mutations import draw, nearest_tests
from mutations.options import parse

JOBS = 2


def copy_checkout(folder):
    for name in list_files():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, folder / name)
    return folder


def find_first_failure(checkout, tests, *, seconds):
    """Runs tests until one fails, and returns pytest's line about it; None if all pass."""
    (checkout / "tests.txt").write_text("\n".join(tests))
    command = [sys.executable, "-m", "pytest", "-m", "", "-x", "--tb=no", "-rfE", "@tests.txt"]
    environment = os.environ | {"PYTHONPATH": str(checkout), "COLUMNS": "300"}
    with tempfile.TemporaryFile("w+") as output:
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        process = subprocess.Popen(
            command, cwd=checkout, env=environment, process_group=0, **streams
        )
        try:
            code = process.wait(seconds)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            raise
        output.seek(0)
        text = output.read()

    if code == pytest.ExitCode.OK:
        return None
    if failure := re.search(r"^(FAILED|ERROR) .*", text, re.MULTILINE):
        return failure[0]
    if code < 0:
        return f"pytest was ended by the signal {-code}"
    raise RuntimeError(f"pytest could not run the tests:\n{text}")


def plant(mutation, checkout, tests, *, seconds):
    """The first failure of these tests while the mutation is in the checkout."""
    file = checkout / "jaxdist" / mutation.file
    file.write_text(mutation.apply(), "utf-8")
    try:
        return find_first_failure(checkout, tests, seconds=seconds)
    finally:
        file.write_text(mutation.module.code, "utf-8")
        # Python would take the mutated bytecode for a file of the same size and second.
        shutil.rmtree(file.parent / "__pycache__", ignore_errors=True)


def main(options, folder):
    drawn = draw.draw(
        options.count, seed=options.seed, subtle=options.subtle, patterns=options.files
    )
    sample = dict(enumerate(drawn, 1))
    sample = {number: sample[number] for number in options.only or sample}
    durations = json.loads((options.record / "durations.json").read_text())
    files = {mutation.file for mutation in sample.values()}
    executed = nearest_tests.read_executed_lines(options.record / "lines", files)
    checkouts = queue.SimpleQueue()
    for job in range(JOBS):
        checkouts.put(copy_checkout(folder / str(job)))

    def is_caught(number):
        mutation = sample[number]
        tests, candidates = nearest_tests.choose(
            mutation.lines, executed[mutation.file], durations, seconds=options.seconds
        )
        checkout = checkouts.get()
        failure = None
        verdict = f"MISSED by {len(tests)} of {candidates} tests"
        try:
            failure = tests and plant(mutation, checkout, tests, seconds=3 * options.seconds + 120)
        except subprocess.TimeoutExpired as error:
            # The fault may cause an endless loop, but the machine may also be busy.
            verdict = f"UNDECIDED: the tests did not end within {error.timeout:.0f} s"
        finally:
            checkouts.put(checkout)

        if failure:
            verdict = f"caught: {failure}"
        place = f"jaxdist/{mutation.file}:{mutation.lines.start}"
        print(f"\n{number}. {place}\n{mutation.describe()}\n{verdict}", flush=True)
        return bool(failure)

    with ThreadPoolExecutor(JOBS) as pool:
        caught = dict(zip(sample, pool.map(is_caught, sample), strict=True))
    subtle = [caught[number] for number, x in sample.items() if x.operator not in draw.COARSE]
    print(f"\nCaught {sum(caught.values())} of {len(caught)}; of the subtle ones,", end=" ")
    print(f"{sum(subtle)} of {len(subtle)}. Not caught:", *(x for x in caught if not caught[x]))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        main(parse(), Path(folder))
