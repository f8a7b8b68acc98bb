"""A `jd.Site` stores its outer states in the background."""

import threading

import jax.numpy as jnp
import optax
import pytest

import jaxdist as jd
from jaxdist.sites.exchange import outer_state_files
from jaxdist.sites.folder import message_headers, messages
from jaxdist.sites.folder.shared_folder import Shared

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]


def test_a_loop_trains_while_its_outer_state_is_written(tmp_path, monkeypatch):
    has_continued = threading.Event()
    write = messages.write

    def write_slowly(store, *arguments, **options):
        if store.root.name == outer_state_files.OUTER_STATES:
            assert has_continued.wait(10)
        return write(store, *arguments, **options)

    monkeypatch.setattr(messages, "write", write_slowly)
    joint = jd.Joint(tmp_path / "shared", site=0, sites=1)
    diloco = jd.diloco(optax.identity(), optax.sgd(1.0), period=2)
    with jd.Site(joint, diloco, steps=8, workdir=tmp_path / "run", snapshot_periods=2) as site:
        model = site.join(jnp.zeros(2))
        for step in site:
            if step == 7:
                has_continued.set()
            model = site.sync(model + 1)

    store = Shared(tmp_path / "run" / outer_state_files.OUTER_STATES)
    assert outer_state_files.list_steps(tmp_path / "run") == [4, 8]
    assert message_headers.read_header(store, outer_state_files.FOLDER, 4).step == 4
