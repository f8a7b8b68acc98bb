"""Gives traced arrays a sharding, whether the axes of its mesh are automatic or explicit."""

import jax
from jax import lax
from jax.sharding import NamedSharding

from jaxdist.adapter.annotations import restrict_spec
from jaxdist.utils.any_mesh import to_abstract_automatic


def constrain(x: jax.Array, sharding: NamedSharding) -> jax.Array:
    """`with_sharding_constraint`, which JAX allows only along automatic axes, or else `reshard`."""
    mesh = sharding.mesh
    if not mesh.explicit_axes:
        return lax.with_sharding_constraint(x, sharding)
    if mesh.auto_axes:
        x = lax.with_sharding_constraint(x, sharding.update(mesh=to_abstract_automatic(mesh)))
    return jax.sharding.reshard(
        x, sharding.update(spec=restrict_spec(sharding.spec, mesh.explicit_axes))
    )
