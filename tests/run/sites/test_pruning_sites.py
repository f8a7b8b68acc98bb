"""Sites that prune have to choose their zeros from the common model."""

import contextlib

import jax.numpy as jnp
import optax
import pytest

import jaxdist as jd
from jaxdist.sites.checks import check_masks


@pytest.mark.parametrize(
    ("every", "options", "fix"),
    [(100, {}, "write every=90"), (90, {"quorum": 1}, "leave out jd.pruning"), (90, {}, None)],
)
def test_sites_prune_only_after_an_outer_step(tmp_path, every, options, fix):
    optimizer = optax.chain(optax.clip(1), jd.pruning.magnitude(optax.sgd(0.1), 0.5, every=every))
    algorithm = jd.diloco(optimizer, optax.sgd(1.0), period=30)
    joint = jd.Joint(tmp_path, site=0, sites=2, **options)
    with pytest.raises(jd.Refused, match=fix) if fix else contextlib.nullcontext():
        check_masks(joint, algorithm, optimizer.init(jnp.ones((2, 2))))
