"""Algorithms in which every worker communicates only with its neighbors."""

from catalogue.entry import Entry
from jaxdist.algorithms.decentralized.event_triggered import event_triggered
from jaxdist.algorithms.decentralized.exact_diffusion import d2, exact_diffusion, extra
from jaxdist.algorithms.decentralized.gossip import gossip
from jaxdist.algorithms.decentralized.gradient_tracking import gradient_tracking
from jaxdist.algorithms.decentralized.neighbor_momentum import decentlam, quasi_global_momentum
from jaxdist.algorithms.decentralized.push_sum import push_sum
from jaxdist.algorithms.decentralized.relay import relay

ENTRIES: dict[str, Entry] = {
    "gossip": Entry(
        make=gossip,
        tier=1,
        rule="x_i <- sum_j W(t)_ij (x_j + u_j)",
        shared="none",
        local="params, optimizer state",
        sends="degree x size(params)",
        when="no global reduction; links to neighbors only",
        paper="arXiv:1705.09056",
    ),
    "push_sum": Entry(
        make=push_sum,
        tier=1,
        rule="n_i <- sum_j A(t)_ij (n_j + u_j), w likewise without u; x = n / w",
        shared="none",
        local="n, w, optimizer state, `delay` messages",
        sends="degree x (size(params) + 4)",
        when="directed graphs; delayed or compressed messages",
        paper="arXiv:1811.10792",
    ),
    "gradient_tracking": Entry(
        make=gradient_tracking,
        tier=1,
        rule="y_i tracks the mean gradient; x_i <- sum_j W(t)_ij (x_j + inner(y_j))",
        shared="none",
        local="params, tracker, optimizer state",
        sends="2 x degree x size(params)",
        when="non-IID data; directed or varying graphs; any optimizer",
        paper="arXiv:1607.03218",
    ),
    "exact_diffusion": Entry(
        make=exact_diffusion,
        tier=1,
        rule="phi = x + u + d; x' = (phi + W phi) / 2; d += x' - phi",
        shared="none",
        local="params, correction d, optimizer state",
        sends="degree x size(params)",
        when="non-IID data, with the traffic of gossip; one undirected graph",
        paper="arXiv:1702.05122",
    ),
    "d2": Entry(
        make=d2,
        tier=2,
        rule="phi = x + u + d; x' = W phi; d += x' - phi",
        shared="none",
        local="params, correction d, optimizer state",
        sends="degree x size(params)",
        when="the same as `exact_diffusion`, if all eigenvalues of the graph are above -1/3",
        paper="arXiv:1803.07068",
    ),
    "extra": Entry(
        make=extra,
        tier=2,
        rule="x' = W x + u + d; d += (W x - x) / 2",
        shared="none",
        local="params, correction d, optimizer state",
        sends="degree x size(params)",
        when="the same as `exact_diffusion`, with an exchange that overlaps the backward pass",
        paper="arXiv:1404.6264",
    ),
    "quasi_global_momentum": Entry(
        make=quasi_global_momentum,
        tier=1,
        rule="x_i' = sum_j W(t)_ij (x_j - lr (b m_j + g_j)); m_i' = b m_i + (1 - b) (x_i - x_i') / lr",
        shared="none",
        local="params, momentum",
        sends="degree x size(params)",
        when="gossip with momentum on non-IID data",
        paper="arXiv:2102.04761",
    ),
    "decentlam": Entry(
        make=decentlam,
        tier=2,
        rule="m_i' = b m_i + (x_i - sum_j W(t)_ij (x_j - lr g_j)) / lr; x_i' = x_i - lr m_i'",
        shared="none",
        local="params, momentum",
        sends="degree x size(params)",
        when="large batches, momentum without its bias",
        paper="arXiv:2104.11981",
    ),
    "relay": Entry(
        make=relay,
        tier=2,
        rule="x_i <- 1/n sum_j (x_j + u_j), each delayed by its distance on a tree",
        shared="none",
        local="params, optimizer state, a message for each neighbor",
        sends="highest degree of the tree x size(params)",
        when="strongly non-IID data, links that form a tree",
        paper="arXiv:2110.04175",
    ),
    "event_triggered": Entry(
        make=event_triggered,
        tier=2,
        rule="s_i <- v_i = x_i + u_i where norm(v_i - s_i) > threshold; x_i <- v_i + sum_j W(t)_ij s_j - s_i",
        shared="fraction of needed messages",
        local="params, optimizer state, last sent params",
        sends="degree x size(params); a network would carry only the needed messages",
        when="measuring how many messages gossip could save",
        paper="arXiv:1910.14280",
    ),
}
