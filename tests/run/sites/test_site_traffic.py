"""Sites count all that they upload, and snapshots do not undo the compression of their messages."""

from collections import Counter
from functools import partial

import numpy as np
import optax
import pytest
from support.joint_jobs import together

import jaxdist as jd
from jaxdist.storage import paths

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]

START = np.zeros(2**16, np.float32)


@pytest.mark.slow
def test_snapshots_cost_no_more_than_the_messages_and_all_bytes_are_counted(tmp_path, monkeypatch):
    """A message has a twentieth of the model, so two sites send one model in ten rounds."""
    uploads = Counter()
    write = paths.write

    def count_and_write(file, data):
        uploads[file.relative_to(tmp_path)] += len(data)
        write(file, data)

    def train(number):
        joint = jd.Joint(tmp_path, site=number, sites=2, compressor=jd.compress.top_k(1 / 40))
        diloco = jd.diloco(optax.identity(), optax.sgd(1.0), period=1)
        site = jd.Site(joint, diloco, steps=40, verbose=False)
        model = site.join(START)
        for _ in site:
            model = site.sync(model + number + 1)
        return site.metrics["outer_bytes_uploaded"]

    monkeypatch.setattr(paths, "write", count_and_write)
    reported = together(partial(train, 0), partial(train, 1))

    assert {int(file.stem) for file in uploads if file.match("snapshots/*/*.head")} == {16, 32, 40}
    assert len([file for file in uploads if file.match("initial/*/*.head")]) == 1
    # The rest are the records of the rounds, which either site may try to create.
    assert 0 < sum(reported) - uploads.total() < 2 * 40 * 1000


def test_a_loop_resumes_from_the_initial_model_that_another_one_has_stored(tmp_path):
    def make_site(number, **options):
        joint = jd.Joint(tmp_path, site=number, sites=2, deadline_seconds=0, min_sites=1)
        diloco = jd.diloco(optax.identity(), optax.sgd(0.5), period=2)
        return jd.Site(joint, diloco, steps=2, verbose=False, **options)

    for number in (0, 1):
        with make_site(number, stop=lambda: True) as site:
            site.join(START + 10)
    site = make_site(1)
    model = site.join(START + 11, step=1)
    with pytest.warns(jd.ResultWarning, match="has not seen the data of site 0"):
        assert site.sync(model + 3)[0] == 12
