"""The opening of a continued training withstands kills, outages and lost answers at any moment."""

import random

import pytest
from site_schedules import HARMLESS_FAULTS, add_faults
from site_simulation import PERIOD, World, change

from jaxdist.sites.protocol.config import Position, ProtocolConfig

EARLIER_MODEL = 1000.0


def make_world(seed, **options):
    """Site 0 and some others bring the earlier model along, and the rest are new."""
    draw = random.Random(seed)
    sites = draw.randint(1, 5)
    first_step = draw.randint(PERIOD, 3 * PERIOD)
    config = ProtocolConfig(0, sites, PERIOD, 7 * PERIOD)._replace(
        first_step=first_step,
        slices=draw.choice([0, sites]),
        snapshot_parts=draw.choice([0, sites]),
        snapshots=draw.choice([1, 8]),
        pauses=(0.5, 5.0),
        **options,
    )
    world = World(config, seed)
    for site in world.sites:
        if site.config.site and draw.random() < 0.5:
            site.saved = site.saved._replace(position=Position(is_lost=True))
        else:
            position = Position(config.opening_round, first_step, "earlier")
            site.saved = site.saved._replace(
                position=position, step=first_step, outer=(EARLIER_MODEL,)
            )
        site.start(after=10 * draw.random())
    add_faults(world, draw, HARMLESS_FAULTS, seconds=20)
    return world


@pytest.mark.medium
def test_every_step_of_every_site_counts_on_top_of_the_earlier_model():
    for seed in range(100):
        world = make_world(seed, deadline_seconds=10_000.0).run()
        config = world.config
        steps = range(config.first_step, config.steps)
        total = sum(change(site, step) for site in range(config.sites) for step in steps)
        for site in world.sites:
            assert site.result.outer[0] == pytest.approx(EARLIER_MODEL + total / config.sites), seed


@pytest.mark.medium
def test_sites_that_do_not_wait_end_with_one_model_that_builds_on_the_earlier_one():
    modes = [{}, {"quorum": 1}, {"round_seconds": 6.0}, {"wait_for_restart": False}]
    for seed in range(200):
        world = make_world(seed, deadline_seconds=3.0, **modes[seed % 4]).run()
        assert all(site.result for site in world.sites), seed
        (model,) = {site.result.outer[0] for site in world.sites}
        assert model > EARLIER_MODEL, seed
