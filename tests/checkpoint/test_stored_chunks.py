"""A restore shares the arrays that the devices hold already, and never reads those whole."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import jaxdist as jd
from jaxdist.checkpoint import orbax_arrays, stored_chunks
from jaxdist.checkpoint.reading import read_arrays


@pytest.mark.medium
def test_only_an_array_that_differs_in_some_chunk_is_read(tmp_path, monkeypatch):
    monkeypatch.setattr(orbax_arrays, "CONCURRENT_BYTES", 64)
    where = jax.NamedSharding(jax.sharding.Mesh(jax.devices()[:2], ("fsdp",)), jax.P(None, "fsdp"))
    x = np.arange(240).reshape(20, 12).astype(jnp.bfloat16)
    other = x.copy()
    other[-1, -1] = 0
    stored, held = ([*jax.device_put([x, y], where), jnp.float32(3)] for y in (x, other))
    jd.checkpoint.save(tmp_path, 0, stored)
    read, names = orbax_arrays.read, []
    monkeypatch.setattr(orbax_arrays, "read", lambda *args: names.extend(args[2]) or read(*args))
    reader = partial(stored_chunks.read_unless_held, dict(zip("012", held, strict=True)))
    restored = read_arrays(tmp_path, orbax_arrays.leaves_with_paths(stored), reader=reader).state
    assert names == ["1"]
    np.testing.assert_array_equal(restored[1], x)
