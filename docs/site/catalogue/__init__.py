"""Every algorithm by name, for the conformance tests and for the reference."""

from typing import NamedTuple

from catalogue import asynchronous, compressed, decentralized, local_updates, synchronous
from catalogue.entry import Entry as Entry


class Family(NamedTuple):
    """A family of algorithms: its title, what they have in common, and its entries by name."""

    title: str
    about: str
    entries: dict[str, Entry]


FAMILIES = {
    "synchronous": Family(
        "Synchronous",
        "In data-parallel training, all workers hold the same model and take the same step.",
        synchronous.ENTRIES,
    ),
    "local_updates": Family(
        "Local-update",
        "Workers take many local steps between two exchanges, as in Local SGD, DiLoCo and federated "
        "learning.",
        local_updates.ENTRIES,
    ),
    "decentralized": Family(
        "Decentralized",
        "Each worker communicates only with its neighbors in a topology. There is no server.",
        decentralized.ENTRIES,
    ),
    "asynchronous": Family(
        "Asynchronous",
        "**These algorithms simulate asynchrony.** The workers run in lockstep on a simulated clock, which "
        "decides whose update arrives when. Use them to study staleness and stragglers: on real hardware, "
        "every step still waits for the slowest device. Only `jd.Joint` with a quorum really does not wait.",
        asynchronous.ENTRIES,
    ),
    "compressed": Family(
        "Compressed",
        "These algorithms are designed around compressed messages. Many others accept a compressor from "
        "`jd.compress` as an argument.",
        compressed.ENTRIES,
    ),
}
CATALOGUE = {name: entry for x in FAMILIES.values() for name, entry in x.entries.items()}
