"""Simulated asynchronous algorithms, with a parameter server or with neighbors."""

from catalogue.entry import Entry
from jaxdist.algorithms.asynchronous.asynchronous_local import asynchronous_local
from jaxdist.algorithms.asynchronous.delay_compensated import delay_compensated
from jaxdist.algorithms.asynchronous.delayed import delayed
from jaxdist.algorithms.asynchronous.downpour import downpour
from jaxdist.algorithms.asynchronous.elastic_averaging import elastic_averaging
from jaxdist.algorithms.asynchronous.hogwild import hogwild
from jaxdist.algorithms.asynchronous.pairwise import pairwise
from jaxdist.algorithms.asynchronous.stale_synchronous import stale_synchronous

ENTRIES: dict[str, Entry] = {
    "downpour": Entry(
        make=downpour,
        tier=1,
        rule="in order of arrival: x += inner(g_i(x_i)); x_i <- x",
        shared="server params, optimizer state, clock",
        local="a copy of the params",
        sends="size(params) to all; sharded server: 2 size(params)",
        when="simulating a parameter server whose workers differ in speed",
        paper="Dean et al. 2012",
    ),
    "stale_synchronous": Entry(
        make=stale_synchronous,
        tier=1,
        rule="downpour, with workers at most `bound` gradients ahead of the slowest",
        shared="server params, optimizer state, clock",
        local="a copy of the params",
        sends="the same as `downpour`",
        when="simulating a parameter server with bounded staleness",
        paper="Ho et al. 2013",
    ),
    "asynchronous_local": Entry(
        make=asynchronous_local,
        tier=2,
        rule="local steps; after `buffer` updates: z += outer(mean weight(staleness) (z_i - x_i))",
        shared="server params, outer state, buffer, clock",
        local="params, origin, optimizer state",
        sends="size(params) to all, at steps with an update",
        when="simulating asynchronous local steps on a slow network",
        paper="arXiv:2401.09135",
    ),
    "delay_compensated": Entry(
        make=delay_compensated,
        tier=2,
        rule="x += inner(g + strength g g (x - x_i)); x_i <- x",
        shared="server params, optimizer state, clock",
        local="a copy of the params",
        sends="2 size(params) to all; sharded server: 3 size(params)",
        when="simulating a correction for very stale gradients of a log-likelihood",
        paper="arXiv:1609.08326",
    ),
    "hogwild": Entry(
        make=hogwild,
        tier=2,
        rule="downpour with inconsistent reads: each component is stale with probability `missed`",
        shared="params, optimizer state, clock",
        local="a copy of the params",
        sends="the same as `downpour`",
        when="simulating lock-free updates",
        paper="arXiv:1106.5730",
    ),
    "elastic_averaging": Entry(
        make=elastic_averaging,
        tier=2,
        rule="x_i += u_i - a (x_i - z); z += a sum_i (x_i - z)",
        shared="center (and clock)",
        local="params, optimizer state",
        sends="size(params) every `period` steps; with a clock every step",
        when="workers that explore around a center; asynchrony is simulated",
        paper="arXiv:1412.6651",
    ),
    "pairwise": Entry(
        make=pairwise,
        tier=2,
        rule="when worker i finishes: x_i <- (x_i + x_j) / 2 + u_i(y_i); y_i <- x_i",
        shared="clock",
        local="params, copy, optimizer state",
        sends="size(params)",
        when="simulating asynchronous gossip without a server",
        paper="arXiv:1710.06952",
    ),
    "delayed": Entry(
        make=delayed,
        tier=2,
        rule="x(t+1) = x(t) + inner(mean g(x(t - delay)))",
        shared="the last delay + 1 params, optimizer state",
        local="none",
        sends="size(params)",
        when="simulating a fixed staleness",
        paper="arXiv:0911.0491",
    ),
}
