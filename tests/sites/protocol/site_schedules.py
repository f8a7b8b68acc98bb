"""Seeded settings and faults for simulated sites. Run this file with a seed to replay its schedule."""

import random
import sys

from site_simulation import PERIOD, TOLERANCE, World

from jaxdist import topology
from jaxdist.sites.protocol.config import ProtocolConfig

MODES = (
    "lockstep",
    "averaging",
    "gossip",
    "quorum",
    "timed",
    "timed quorum",
    "streaming",
    "streaming quorum",
)
# Sites in lockstep that wait for each other get through these faults with the same model.
HARMLESS_FAULTS = "kill", "stop", "freeze", "outage", "lost answer"
FAULTS = *HARMLESS_FAULTS, "leave", "short loop", "damage", "drift"


def strike(world, kind, site):
    """A task that is one fault."""
    draw = world.draw
    staying = sum(not x.has_left for x in world.sites)
    if not site.is_up or (kind == "leave" and staying <= world.config.min_sites):
        return
    world.seen[kind] += 1
    seconds = draw.choice([2, 10, 50, 300]) * draw.random()
    match kind:
        case "kill":
            site.start(after=seconds)
        case "leave":
            site.kill()
            site.has_left = True
        case "short loop":
            site.ends_its_loop = True
        case "lost answer":
            site.lost_answers += 3
        case "stop":
            site.is_asked_to_stop = True
        case "freeze":
            site.frozen_until = world.now + seconds
        case "outage":
            world.outage_until = world.now + seconds
        case "damage":
            site.to_damage = draw.choice(["head", "arrays", *["slice"] * bool(world.config.slices)])
        case "drift" if world.config.keeps_outer and world.seen[kind] == 1:
            site.drift = 10 * TOLERANCE
    yield 0.0


def schedule(seed, kind=None):
    """A world with random settings and faults, which has not run yet."""
    draw = random.Random(seed)
    mode = MODES[seed % len(MODES)]
    sites = 64 if seed % 167 == 0 else draw.choice([2, 2, 2, 3, 3, 3, 4, 4, 5, 8])
    rounds = 3 if sites > 8 else draw.randint(2, 10)
    config = ProtocolConfig(0, sites, PERIOD, PERIOD * rounds)._replace(
        deadline_seconds=draw.choice([0.0, 3.0, 20.0, 100.0]),
        quorum=draw.randint(1, sites - 1) if "quorum" in mode else None,
        round_seconds=6.0 if "timed" in mode else None,
        topology=topology.ring(sites) if mode == "gossip" else None,
        keeps_outer=mode not in ("gossip", "averaging"),
        min_sites=draw.choice([1, draw.randint(1, sites)]),
        has_votes=draw.random() < 0.2,
        snapshots=draw.choice([1, 2, 8]),
        pauses=(0.5, 5.0),
    )
    is_plain = not (config.topology or config.has_votes)
    config = config._replace(
        slices=sites * (is_plain and draw.random() < 0.4),
        snapshot_parts=sites * (is_plain and draw.random() < 0.5),
        wait_for_restart=draw.random() < 0.6,
        has_feedback=config.keeps_outer and draw.random() < 0.5,
        initial_sites=draw.choice([None, None, draw.randint(1, sites)]),
    )
    if "streaming" in mode:
        fragments = draw.randint(1, 3)
        config = config._replace(
            fragments=fragments,
            delay=draw.randrange(fragments * PERIOD),
            steps=PERIOD * fragments * (rounds // fragments + 1),
            snapshots=fragments * config.snapshots,
            has_statistics=draw.random() < 0.2,
            has_votes=False,
        )
    world = World(config, seed, stop_at=draw.uniform(0, 2 * config.steps), kind=kind)
    has_weights = draw.random() < 0.5
    every = draw.choice([(), (), (PERIOD,), (10,)])
    for site in world.sites:
        weight = has_weights * draw.choice([1.0, 10.0, 900.0])
        site.config = site.config._replace(
            weight=weight,
            evaluate_every=every * (draw.random() < 0.9),
            saves_outer=draw.random() < 0.7,
        )
        site.saves_state = draw.random() < 0.5
        site.step_seconds = draw.choice([1.0, 1.0, 1.2, 3.0])
        site.start(after=draw.choice([1, 1, 1, 10, 100]) * draw.random())
    add_faults(world, draw, FAULTS, seconds=15 * rounds)
    return world


def add_faults(world, draw, kinds, *, seconds):
    for _ in range(draw.choice([0, 2, 4, 8, 16])):
        fault = strike(world, draw.choice(kinds), draw.choice(world.sites))
        world.spawn(fault, after=draw.uniform(0, seconds))


def patient_schedule(seed):
    """A world in lockstep whose deadline outlasts all its faults, so that no step may be lost."""
    draw = random.Random(seed)
    sites = draw.randint(1, 4)
    fragments = draw.choice([1, 1, 2])
    config = ProtocolConfig(0, sites, PERIOD, PERIOD * fragments * draw.randint(2, 6))._replace(
        deadline_seconds=10_000.0,
        fragments=fragments,
        delay=draw.choice([0, draw.randrange(fragments * PERIOD)]),
        slices=draw.choice([0, sites]),
        snapshot_parts=draw.choice([0, sites]),
        snapshots=fragments * draw.choice([1, 2, 8]),
        has_feedback=draw.random() < 0.5,
        pauses=(0.5, 5.0),
    )
    world = World(config, seed)
    # A loop that restarts may lose its residual, and its unsent fragments.
    may_be_loop = not (config.has_feedback or config.is_streaming)
    for site in world.sites:
        is_loop = may_be_loop and draw.random() < 0.7
        site.config = site.config._replace(weight=draw.choice([1.0, 3.0]), saves_outer=not is_loop)
        site.saves_state = draw.random() < 0.5
        site.step_seconds = draw.choice([1.0, 1.2, 3.0])
        site.start(after=10 * draw.random())
    add_faults(world, draw, HARMLESS_FAULTS, seconds=4 * config.steps)
    return world


if __name__ == "__main__":
    replayed = schedule(int(sys.argv[1])).run(2000)
    print(replayed.config, dict(replayed.seen), sep="\n")
    for when, number, line in replayed.lines:
        print(f"{when:8.1f} s  site {number}: {line}")
