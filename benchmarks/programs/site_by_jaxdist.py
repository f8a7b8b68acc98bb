"""The config of a site in benchmarks/cross_site/sites.py."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd
from benchmarks.programs import site_workload as work

NEVER = 100_000


class Batches(NamedTuple):
    """The stream of all sites, each of which has one worker."""

    workers: int

    def batch(self, step):
        """The batch of a step."""
        return np.stack([work.examples(site, step) for site in range(self.workers)])


def experiment(
    *, site: int = 0, sites: int = 2, delay: int = 0, folder: str = "shared", signed: bool = False
):
    """DiLoCo, which streams if there is a delay."""

    def slowly(x):
        work.accelerator(site)
        return x

    def loss(matrices, x, key):
        # A sleep in the stream would be prefetched during an exchange, and would hide it.
        y = jax.pure_callback(slowly, x, x, vmap_method="broadcast_all")
        for matrix in matrices:
            y = jnp.tanh(y @ matrix)
        return jnp.mean((y - x) ** 2), {}

    inner = optax.adamw(work.INNER_RATE)
    outer = optax.sgd(work.OUTER_RATE, work.OUTER_MOMENTUM, nesterov=True)
    algorithm = jd.diloco(inner, outer, period=work.PERIOD)
    if delay:
        algorithm = jd.streaming_diloco(
            inner,
            outer,
            period=work.PERIOD,
            fragments=work.FRAGMENTS,
            delay=delay,
            merge="progress",
        )
    return jd.Experiment(
        algorithm=algorithm,
        task=jd.tasks.Task(
            init=lambda key: [*map(jnp.asarray, work.matrices())],
            loss_fn=loss,
            stream=Batches(sites),
        ),
        workers=sites,
        steps=NEVER,
        save_every=NEVER,
        evaluate_every=NEVER,
        report_every=work.PERIOD,
        steps_per_call=1,
        writers=(),
        joint=jd.Joint(
            folder,
            site=site,
            sites=sites,
            wait_for_restart=False,
            unencrypted=True,
            signing_key_file=f"site{site}.key" if signed else None,
            members_file="members.txt" if signed else None,
        ),
    )
