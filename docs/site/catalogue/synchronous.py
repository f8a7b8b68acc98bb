"""Algorithms in which all workers take the same step."""

from catalogue.entry import Entry
from jaxdist.algorithms.synchronous.all_reduce import all_reduce
from jaxdist.algorithms.synchronous.gradient_noise import adascale, noise_scale
from jaxdist.algorithms.synchronous.lbfgs import lbfgs
from jaxdist.algorithms.synchronous.sharded_all_reduce import sharded_all_reduce

ENTRIES: dict[str, Entry] = {
    "all_reduce": Entry(
        make=all_reduce,
        tier=1,
        rule="x += inner(mean g)",
        shared="params, optimizer state",
        local="none",
        sends="size(params)",
        when="a fast network; the baseline",
        paper="arXiv:1706.02677",
    ),
    "sharded_all_reduce": Entry(
        make=sharded_all_reduce,
        tier=1,
        rule="x += inner(mean g), each worker updates 1/W of x",
        shared="params",
        local="1/W of the optimizer state",
        sends="size(params) (1 + 1/W)",
        when="an optimizer state that does not fit into memory (ZeRO-1)",
        paper="arXiv:1910.02054",
    ),
    "lbfgs": Entry(
        make=lbfgs,
        tier=1,
        rule="x -= a H mean g, a by line search on mean f",
        shared="params, step length",
        local="1/W of 2 memory + 2 vectors",
        sends="size(params) (1 + 1/W), 2 numbers a trial",
        when="full batches, smooth models",
        paper="Dean et al. 2012",
    ),
    "noise_scale": Entry(
        make=noise_scale,
        tier=2,
        rule="x += inner(mean g); reports the noise scale",
        shared="params, optimizer state, two averages",
        local="none",
        sends="size(params) + 1 number",
        when="choosing the number of workers",
        paper="arXiv:1812.06162",
    ),
    "adascale": Entry(
        make=adascale,
        tier=2,
        rule="x += r inner(mean g), r in [1, W] the gain of averaging",
        shared="params, optimizer state, tau, two averages",
        local="none",
        sends="size(params) + 1 number",
        when="more workers without tuning the learning rate again",
        paper="arXiv:2007.05105",
    ),
}
