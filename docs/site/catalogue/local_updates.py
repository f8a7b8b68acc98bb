"""Algorithms with many local steps between two messages."""

from catalogue.entry import Entry
from jaxdist.algorithms.local_updates.block_momentum import block_momentum
from jaxdist.algorithms.local_updates.diloco import diloco
from jaxdist.algorithms.local_updates.federated import federated
from jaxdist.algorithms.local_updates.local_sgd import local_sgd
from jaxdist.algorithms.local_updates.slow_momentum import slow_momentum
from jaxdist.algorithms.local_updates.streaming_diloco import streaming_diloco

ENTRIES: dict[str, Entry] = {
    "local_sgd": Entry(
        make=local_sgd,
        tier=1,
        rule="x_i += u_i; every `period` steps x_i <- mean x",
        shared="none",
        local="params, optimizer state",
        sends="size(params) every `period` steps",
        when="a slow network, IID data",
        paper="arXiv:1805.09767",
    ),
    "diloco": Entry(
        make=diloco,
        tier=1,
        rule="x_i += u_i; every `period` steps z += outer(z - mean x), x_i <- z",
        shared="outer params, outer state",
        local="params, optimizer state",
        sends="size(params) every `period` steps",
        when="slow links between workers, long periods",
        paper="arXiv:2311.08105",
    ),
    "streaming_diloco": Entry(
        make=streaming_diloco,
        tier=1,
        rule="diloco, one fragment at a time, `delay` steps late; x_i <- (1-blend) z + blend x_i",
        shared="outer params, outer states, messages in flight",
        local="params, optimizer state",
        sends="size(params)/F every `period`/F steps",
        when="slow links between workers, evenly spread traffic",
        paper="arXiv:2501.18512",
    ),
    "federated": Entry(
        make=federated,
        tier=1,
        rule="clients of a round: x_i += u_i(g_i, corrected); at its end z += outer(z - mean x), x_i <- z",
        shared="z, outer state, control variate",
        local="params, optimizer state, control variates",
        sends="size(params) a round; twice with SCAFFOLD",
        when="federated learning with many non-IID clients; for FedAdam, add `jd.fedadam`",
        paper="arXiv:1602.05629",
    ),
    "slow_momentum": Entry(
        make=slow_momentum,
        tier=2,
        rule="x_i += u_i; every `period` steps v = b v + (z - mean x)/lr, z -= a lr v, x_i <- z",
        shared="slow params, their momentum",
        local="params, optimizer state",
        sends="size(params) every `period` steps",
        when="cases where Local SGD converges more slowly than `all_reduce`",
        paper="arXiv:1910.00643",
    ),
    "block_momentum": Entry(
        make=block_momentum,
        tier=2,
        rule="x_i += u_i; every `period` steps D = b D + c (mean x - y), z += D, x_i <- y",
        shared="block start, its momentum",
        local="params, optimizer state",
        sends="size(params) every `period` steps",
        when="many workers, long blocks",
        paper="Chen & Huo 2016",
    ),
}
