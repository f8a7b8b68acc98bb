"""A site aggregates the votes of many sites without holding them in memory."""

import tempfile

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from references import robust
from references.local_updates import clipped

import jaxdist as jd
from jaxdist.errors import NoRoom
from jaxdist.sites.exchange import robust_votes
from jaxdist.sites.exchange.outer_programs import OuterPrograms
from jaxdist.sites.exchange.site_workers import SiteWorkers
from jaxdist.sites.exchange.spooled_rows import SpooledRows

SITES = 40
SIZE = 5 + 64 * 96
NORM = 90.0
AGGREGATORS = {
    "centered_clipping": (70.0, 2),
    "median": (),
    "trimmed_mean": (1,),
    "krum": (1,),
    "geometric_median": (2, 1e-6),
    "median_norm": (),
}


def as_tree(vector):
    return [vector[:5], vector[5:].reshape(64, 96)]


def live_bytes():
    return sum(x.nbytes for x in jax.live_arrays())


@pytest.mark.slow
@pytest.mark.parametrize("devices", [(2, 4), (1, 1)], ids=str)
@pytest.mark.parametrize("name", AGGREGATORS)
def test_votes_in_blocks_give_the_reference_in_the_memory_of_a_few(x64, monkeypatch, name, devices):
    reducer = jd.robust.clipped(NORM, getattr(jd.robust, name)(*AGGREGATORS[name]))
    trainer = jd.execute(
        jd.diloco(optax.sgd(0.1), optax.sgd(1.0), period=1, reducer=reducer),
        lambda params, batch, key: (params[0].sum(), {}),
        workers=4,
        mesh=jd.make_mesh(devices, ("worker", "fsdp")),
    )
    state = trainer.init(as_tree(jnp.zeros(SIZE)))
    programs = OuterPrograms(SiteWorkers.from_trainer(trainer))
    aggregate = robust.reducer(name, *AGGREGATORS[name])(SITES, SIZE)
    expected = 0
    before = live_bytes()
    held = []
    block = SpooledRows.read_block
    monkeypatch.setattr(robust_votes, "BLOCK", SITES * 100 // devices[1])
    monkeypatch.setattr(
        SpooledRows, "read_block", lambda *x: (block(*x), held.append(live_bytes()))[0]
    )
    for seed in range(2):
        draw = np.random.default_rng(seed)
        total = None
        votes = draw.normal(0.3, draw.uniform(0.5, 2, (SITES, 1)), (SITES, SIZE))
        for vote in votes:
            total = programs.add(total, as_tree(vote + 3), 1.0)
            total = programs.add(total, as_tree(vote - 1), 3.0, is_same_site=True)
        state = programs.take(state, *programs.aggregate(total, 4.0 * SITES, state))
        expected -= aggregate(np.array([clipped(vote, NORM) for vote in votes]))
    for x, y in zip(trainer.readout(state), as_tree(expected), strict=True):
        np.testing.assert_allclose(x, y, atol=1e-12)
    assert max(held) - before < 10 * votes[0].nbytes


def test_a_temporary_folder_that_cannot_be_written_is_explained(monkeypatch, tmp_path):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    with pytest.raises(NoRoom, match="No such file or directory; set TMPDIR"):
        SpooledRows(jnp.ones((1, 4)))
