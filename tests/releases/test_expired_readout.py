"""A stored readout still runs after JAX has stopped reading its container."""

import tarfile
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import jaxdist as jd
from jaxdist.run.export.expired_readout import renew_program

ARRAYS = np.float32([[1, 2], [3, 6]]), np.int32(7), np.uint32([0, 5])


@pytest.mark.parametrize("platforms", [["cpu"], ["cuda", "cpu"]])
def test_a_renewed_readout_gives_the_same_arrays(platforms, monkeypatch):
    readout = jax.jit(lambda x, unused, key: [x.mean(0).astype(jnp.bfloat16), key, key > 0])
    stored = bytes(jax.export.export(readout, platforms=platforms)(*ARRAYS).serialize())
    with monkeypatch.context() as later_jax:
        later_jax.delattr(jax.export, "deserialize")
        program = renew_program(stored, ARRAYS)
    assert program is not stored
    results = jax.export.deserialize(bytearray(program)).call(*ARRAYS)
    assert [x.tolist() for x in results] == [[2, 4], [0, 5], [False, True]]
    assert renew_program(stored[:100], ARRAYS) == stored[:100]


@pytest.mark.medium
def test_the_model_of_a_released_run_loads_after_its_programs_have_expired(tmp_path, monkeypatch):
    with tarfile.open(Path(__file__).parent / "stored/b5f7793/runs.tar.xz") as archive:
        archive.extractall(tmp_path, [x for x in archive if "gossip" in x.name], filter="data")
    run, deserialize = tmp_path / "gossip", jax.export.deserialize
    expected, expired = jd.load_model(run).params, (run / "model/readout.stablehlo").read_bytes()

    def of_later_jax(program):
        if program == expired:
            raise ValueError("older than the 6-month backward-compatibility window")
        return deserialize(program)

    monkeypatch.setattr(jax.export, "deserialize", of_later_jax)
    jax.tree.map(np.testing.assert_array_equal, jd.load_model(run).params, expected)
