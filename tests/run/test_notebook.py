"""In a real kernel, tables and plots display, progress updates in place, and a cell can be interrupted."""

import base64
import io
import sys
import time
from typing import NamedTuple

import pytest
import runs
from jupyter_client.kernelspec import KernelSpecManager
from jupyter_client.manager import KernelManager
from PIL import Image

from jaxdist.processes.lifecycle.stop_requests import REPEAT_SECONDS
from jaxdist.run.writers.base import Run
from jaxdist.run.writers.notebook_bar import NotebookBar
from jaxdist.utils import notebooks

SECONDS = 200
# The loader waits at one batch for as long as the file `hold` exists, so an interrupt cannot come too late.
SETUP = """
import os, time
import jax.numpy as jnp, numpy as np, optax
import jaxdist as jd

class Held:
    workers = 2
    def batch(self, step):
        while step == 25 and os.path.exists("hold"):
            open("held", "w").close()
            time.sleep(0.05)
        return np.full((2, 4), 1 + step % 3, np.float32)

def errors(w, batch):
    return {"error": (w - batch) ** 2}

def experiment(*, rate=0.1, seed=0, steps=60):
    task = jd.tasks.Task(
        init=lambda key: jnp.zeros(()),
        loss_fn=lambda w, batch, key: (errors(w, batch)["error"].mean(), {}),
        stream=Held(),
        evaluations={"test": jd.tasks.evaluation.mean(errors, np.ones(4, np.float32), better="lower")},
    )
    return jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(rate)), task=task, steps=steps, workers=2, seed=seed,
        evaluate_every=10, steps_per_call=1, writers=(),
    )
"""


class Cell(NamedTuple):
    """What a front end shows below a cell."""

    printed: dict[str, str]
    outputs: list[dict[str, str]]
    updates: int
    error: str

    @property
    def texts(self):
        return [output["text/plain"] for output in self.outputs]

    @property
    def images(self):
        encoded = [output["image/png"] for output in self.outputs if "image/png" in output]
        return [Image.open(io.BytesIO(base64.b64decode(image))) for image in encoded]


class Notebook:
    def __init__(self, manager, client, folder):
        self.manager = manager
        self.client = client
        self.folder = folder

    def run(self, code):
        self.client.execute(code)
        cell = self.collect()
        assert not cell.error, cell
        return cell

    def start_held(self, code):
        """Starts a cell, and returns when its loader is waiting."""
        (self.folder / "held").unlink(missing_ok=True)
        (self.folder / "hold").touch()
        self.client.execute(code, stop_on_error=False)
        runs.until((self.folder / "held").exists, seconds=SECONDS)

    def release(self):
        (self.folder / "hold").unlink()

    def interrupt(self, code):
        self.start_held(code)
        self.manager.interrupt_kernel()
        self.release()
        return self.collect()

    def collect(self):
        printed = {"stdout": "", "stderr": ""}
        outputs = {}
        updates = 0
        error = ""
        has_begun = False
        while True:
            message = self.client.get_iopub_msg(timeout=SECONDS)
            kind = message["msg_type"]
            content = message["content"]
            has_begun = has_begun or kind == "execute_input"
            is_of_cell = message["parent_header"].get("msg_type") == "execute_request"
            if kind == "stream":
                printed[content["name"]] += content["text"]
            elif kind in ("display_data", "execute_result", "update_display_data"):
                name = content.get("transient", {}).get("display_id", len(outputs))
                assert (name in outputs) == (kind == "update_display_data")
                updates += name in outputs
                outputs[name] = content["data"]
            elif kind == "error":
                error = f"{content['ename']}: {content['evalue']}"
            elif has_begun and is_of_cell and content.get("execution_state") == "idle":
                return Cell(printed, [*outputs.values()], updates, error)


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    folder = tmp_path_factory.mktemp("notebook")
    # Without folders of kernels, the only one is that of this Python.
    manager = KernelManager(kernel_spec_manager=KernelSpecManager(kernel_dirs=[]))
    environment = runs.environment(IPYTHONDIR=str(folder / "ipython"))
    manager.start_kernel(cwd=str(folder), env=environment)
    client = manager.client()
    client.start_channels()
    try:
        client.wait_for_ready(timeout=SECONDS)
        started = Notebook(manager, client, folder)
        started.run(SETUP)
        yield started
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)


def in_kernel(test):
    return pytest.mark.slow(pytest.mark.processes(pytest.mark.fresh_interpreter(test)))


@in_kernel
@pytest.mark.essential
def test_a_sweep_is_interrupted_continued_and_displayed(notebook):
    code = "sweep = jd.sweep(experiment, 'sweep', values={'rate': [0.01, 0.1]})\nsweep.finished"
    stopped = notebook.interrupt(code)
    assert (stopped.error, stopped.texts[-1]) == ("", "False")
    assert "the same call continues" in stopped.printed["stdout"]

    resumed = notebook.run(SETUP + code)
    bar, finished = resumed.outputs
    assert "resuming" in resumed.printed["stdout"]
    assert finished["text/plain"] == "True"
    assert bar["text/plain"].startswith("step 60 of 60: loss ")
    assert '<progress value="60" max="60">' in bar["text/html"]
    assert resumed.updates > 0
    assert "step" not in resumed.printed["stderr"]

    (table,) = notebook.run("sweep.table").texts
    assert [line.split()[0] for line in table.splitlines()[:-1]] == ["run", "rate=0.01", "rate=0.1"]
    whole = notebook.run("sweep")
    assert (whole.texts[0], len(whole.images)) == (table, 1)
    assert "<th>rate</th>" in notebook.run("sweep.results").outputs[0]["text/html"]
    assert notebook.run("len(sweep.history)").texts == ["120"]
    (figure,) = notebook.run("jd.compare(sweep, against='rate').figure").images
    assert figure.width == 975


@in_kernel
def test_an_interrupted_run_resumes_to_the_same_result(notebook):
    code = "outcome = jd.train(experiment(), 'stopped')\noutcome"
    stopped = notebook.interrupt(code)
    assert "the same call resumes the run" in stopped.printed["stdout"]
    assert (stopped.error, len(stopped.images)) == ("", 1)
    assert len(notebook.run(code).images) == 1

    quiet = notebook.run("whole = jd.train(experiment(), 'whole', verbose=False)")
    assert (quiet.outputs, quiet.printed["stdout"]) == ([], "")
    assert notebook.run("outcome.history['loss'].equals(whole.history['loss'])").texts == ["True"]
    compared = notebook.run("jd.compare(outcome, whole)")
    assert "test/error" in compared.texts[0]
    assert len(compared.images) == 1
    with_pyplot = (
        "import matplotlib.pyplot as plt; plt.close(plt.figure()); jd.compare(whole).figure"
    )
    assert len(notebook.run(with_pyplot).images) == 1


@in_kernel
def test_a_second_interrupt_ends_the_cell_and_not_the_kernel(notebook):
    callbacks = "[jd.Callback(lambda *_: Held().batch(25), every=5)]"
    held = f"jd.train(dataclasses.replace(experiment(), callbacks={callbacks}), 'twice')"
    notebook.start_held(f"import dataclasses\nkept = 7\n{held}")
    notebook.manager.interrupt_kernel()
    time.sleep(2 * REPEAT_SECONDS)
    # The first interrupt cannot stop a run that waits for a callback.
    notebook.manager.interrupt_kernel()
    time.sleep(REPEAT_SECONDS)
    notebook.release()
    assert notebook.manager.is_alive()
    assert notebook.collect().error.startswith("KeyboardInterrupt")
    assert notebook.run("kept").texts == ["7"]
    assert notebook.run("jd.train(experiment(), 'twice').finished").texts[-1] == "True"


def test_a_bar_is_updated_a_few_times_a_second_and_at_its_end(monkeypatch, tmp_path):
    shown = []
    monkeypatch.setattr(
        notebooks, "display_in_place", lambda formats, name, is_new: shown.append(formats)
    )
    now = [0.0]
    bar = NotebookBar(Run(tmp_path, 0, 1100), clock=lambda: now[0])
    for step in range(1, 1101):
        now[0] = step / 1000
        bar.update(completed=step, description="<b> 0.5", rate=10.0)
    bar.close()
    assert len(shown) == 1 + 4 + 1
    assert shown[1]["text/plain"] == "step 250 of 1100: <b> 0.5, 10.00 steps a second, 1:25 left"
    assert shown[-1]["text/plain"] == "step 1100 of 1100: <b> 0.5"
    assert "<b>" not in shown[-1]["text/html"]


def test_a_script_that_imports_the_kernels_package_is_not_a_notebook(monkeypatch):
    monkeypatch.setitem(sys.modules, "ipykernel", sys)
    assert not notebooks.is_in_notebook()
