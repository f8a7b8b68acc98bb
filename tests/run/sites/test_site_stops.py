"""A request to stop saves the steps of a site while a transfer hangs, and the training ends as without it."""

import contextlib
import contextvars
import threading
from functools import partial

import numpy as np
import optax
import pytest
from cases import sample
from support import joint_jobs
from support.joint_jobs import PERIOD

import jaxdist as jd
from jaxdist.processes import signals
from jaxdist.sites.exchange import stop_polling
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.storage.stored_run import StoredRun

pytestmark = pytest.mark.usefixtures("x64", "standard_promotion")
STEPS = 2 * PERIOD
INNER = optax.sgd(0.1)
OUTER = optax.sgd(0.7, momentum=0.5)
DILOCO = jd.diloco(INNER, OUTER, period=PERIOD)
STREAMING = jd.streaming_diloco(INNER, OUTER, period=PERIOD, fragments=1, delay=1)
FEEDBACK = jd.compress.error_feedback(jd.compress.top_k(0.5))
SITE = contextvars.ContextVar("site", default=0)  # The threads of a site inherit it.


class Link:
    """Lets the first transfer of some files at site 0 hang until the test ends."""

    def __init__(self, monkeypatch):
        self.is_hanging = threading.Event()
        self.is_released = threading.Event()
        self._monkeypatch = monkeypatch

    def hang(self, method, prefix):
        transfer = getattr(Shared, method)

        def transfer_slowly(shared, name, *data):
            if SITE.get() == 0 and name.startswith(prefix) and not self.is_hanging.is_set():
                self.is_hanging.set()
                assert self.is_released.wait(60), "the site has waited for the transfer"
                raise ConnectionResetError
            return transfer(shared, name, *data)

        self._monkeypatch.setattr(Shared, method, transfer_slowly)


@pytest.fixture
def link(monkeypatch):
    monkeypatch.setattr(stop_polling, "GRACE_SECONDS", 0.1)
    link = Link(monkeypatch)
    yield link
    link.is_released.set()


CASES = {
    "upload": (DILOCO, {"compressor": FEEDBACK}, "write_plain", "messages/0/arrays/1/", PERIOD),
    "download": (DILOCO, {}, "read_plain", "messages/1/arrays/1/", PERIOD),
    "last upload": (DILOCO, {}, "write_plain", "messages/0/arrays/2/", STEPS),
    "header": (DILOCO, {}, "write_plain", "messages/0/1.head", PERIOD),
    "record": (DILOCO, {}, "read_plain", "members/1", PERIOD),
    "slice": (DILOCO, {"route": "exchange"}, "read_plain", "slices/1/1/arrays/", PERIOD),
    "delayed upload": (STREAMING, {}, "write_plain", "messages/0/arrays/1/", PERIOD),
}


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:.* was stopped (after|before)")
@pytest.mark.parametrize("case", sample(CASES, [x for x in CASES if "upload" in x]))
def test_a_run_saves_during_a_transfer_and_resumes_exactly(case, link, tmp_path, monkeypatch):
    algorithm, options, method, prefix, step = CASES[case]

    def train(name, site):
        SITE.set(site)
        joint = jd.Joint(f"memory://{tmp_path.name}/{name}", site=site, sites=2, **options)
        experiment = joint_jobs.experiment(algorithm, steps=STEPS, joint=joint, save_every=100)
        return jd.train(experiment, tmp_path / f"{name}{site}", verbose=False)

    def train_both(name):
        return joint_jobs.together(*(partial(train, name, site) for site in (0, 1)))

    expected = train_both("whole")[0].params
    link.hang(method, prefix)
    with monkeypatch.context() as patch:
        stop = contextlib.nullcontext(link.is_hanging.is_set)
        patch.setattr(signals, "stop_requested", lambda log: stop)
        stopped, _ = train_both("stopped")
    assert (stopped.step, stopped.finished) == (step, False)
    stored = StoredRun.read(tmp_path / "stopped0")
    assert (stored.saved_step, stored.is_finished) == (step, False)

    for outcome in train_both("stopped"):
        assert outcome.finished
        np.testing.assert_array_equal(outcome.params, expected)


@pytest.mark.parametrize("prefix", ["messages/0/arrays/2/", "snapshots/0/arrays/"])
def test_a_loop_gets_its_model_back_during_a_transfer(link, tmp_path, prefix):
    def train(model, stop=None, **checkpoint):
        joint = jd.Joint(tmp_path, site=0, sites=1)
        algorithm = jd.diloco(optax.identity(), optax.sgd(0.5), period=2)
        with jd.Site(joint, algorithm, steps=6, stop=stop, verbose=False) as site:
            model = site.join(model, **checkpoint)
            for _ in site:
                model = site.sync(model + 1)
        return model, site

    link.hang("write_plain", prefix)
    model, site = train(np.zeros(1), link.is_hanging.is_set)
    assert link.is_hanging.is_set()
    if prefix.startswith("messages"):
        assert (site.is_stopped, site.step, model) == (True, 4, 3)
        model, site = train(model, state=site.state)
    assert (site.is_done, model) == (True, 3)
