"""Every leaf in the state of every method is made from the leaves that earlier releases have stored."""

import json
import re
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import stored_runs
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from stored_runs import HERE, RELEASES

from jaxdist import checkpoint
from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.partition import LocalEntries, SharedEntries
from jaxdist.checkpoint import migrations
from jaxdist.checkpoint.migrations import Migration
from jaxdist.storage import manifest


def complaints(saved, wanted, *, stored_format):
    """What is wrong with the leaves that are made from stored ones."""
    stored = {name: (shape, dtype) for name, shape, dtype in saved}
    names = [name for name, *_ in wanted]
    origins = migrations.trace_origins([*stored], names, stored_format=stored_format)
    used = {name for origin in origins for name in origin.sources}
    if used != stored.keys():
        return [f"missing: {sorted(used - stored.keys())}, lost: {sorted(stored.keys() - used)}"]
    wrong = []
    for (name, shape, dtype), origin in zip(wanted, origins, strict=True):
        parts = [stored[source] for source in origin.sources]
        if origin.compute:
            x = jax.eval_shape(origin.compute, *(jax.ShapeDtypeStruct(*part) for part in parts))
            parts = [([*x.shape], str(x.dtype))]
        if parts and parts != [(shape, dtype)]:
            wrong.append(f"{name} is {dtype}{shape}, and is made as {parts}")
    return wrong


def inside(leaves):
    """The leaves of a state that stands in another, as that of an algorithm with a frozen entry."""
    names = [re.sub(r"^(shared|local)", r"\1.algorithm", name) for name, *_ in leaves]
    moved = [[name, *what] for name, (_, *what) in zip(names, leaves, strict=True)]
    return [*moved, ["shared.frozen['w']", [5], "float32"]]


@pytest.fixture(scope="module")
def leaves():
    return {name: stored_runs.leaves_of(*made) for name, made in stored_runs.methods().items()}


@pytest.mark.parametrize("release", RELEASES)
def test_the_state_of_every_method_is_made_from_that_of_every_release(release, leaves):
    stored = json.loads((HERE / release / "leaves.json").read_text("utf-8"))
    number = stored.pop("format")
    assert stored.keys() <= leaves.keys(), "a method or a case has gone: its runs can not be read"
    wrong = {
        name: lines
        for name in stored
        if (
            lines := complaints(stored[name], leaves[name], stored_format=number)
            or (
                number > 2
                and complaints(*map(inside, (stored[name], leaves[name])), stored_format=number)
            )
        )
    }
    assert not wrong, "a leaf has changed: add a rule to jaxdist/checkpoint/migrations.py"


def test_a_leaf_that_is_renamed_retyped_or_added_without_a_migration_is_detected():
    saved = [["step", [], "int32"], ["local.params", [8, 5], "float32"]]
    for changed in (["local.point", [8, 5], "float32"], ["local.params", [8, 5], "bfloat16"]):
        assert complaints(saved, [saved[0], changed], stored_format=2)
    assert complaints(saved, [*saved, ["local.age", [8], "int32"]], stored_format=2)
    assert not complaints(saved, saved, stored_format=2)


class First(NamedTuple):
    a: Any


class Last(NamedTuple):
    new: Any
    d: Any


@pytest.mark.medium
@pytest.mark.parametrize("wrapped", [False, True], ids=["plain", "with untrained entries"])
def test_migrations_of_several_formats_follow_one_another(wrapped, tmp_path, monkeypatch):
    """A leaf is renamed, halved and renamed again, another is added; a new step is left as it is."""
    rules = {
        **migrations.MIGRATIONS,
        manifest.FORMAT: (Migration(r"local\.b(.*)", (r"local.a\1",)), Migration(r"local\.new.*")),
        manifest.FORMAT + 1: (Migration(r"local\.c(.*)", (r"local.b\1",), lambda x: x / 2),),
        manifest.FORMAT + 2: (Migration(r"local\.d(.*)", (r"local.c\1",)),),
    }
    mesh = Mesh(np.array(jax.devices()[:4]), ("worker",))
    sharding = NamedSharding(mesh, PartitionSpec("worker"))
    x = jax.device_put(jnp.arange(8.0), sharding)

    def state(step, local):
        if wrapped:
            return State(
                step, SharedEntries((), {}, {}, None), LocalEntries(local, {"mean": x}, {})
            )
        return State(step, (), local)

    checkpoint.save(tmp_path, 1, state(jnp.int32(1), First({"w": x})))
    monkeypatch.setattr(migrations, "MIGRATIONS", rules)
    monkeypatch.setattr(manifest, "FORMAT", manifest.FORMAT + 3)
    like = state(jnp.int32(0), Last({"w": x}, {"w": x}))
    for step, halves in ((1, 2), (2, 2)):
        restored = checkpoint.restore(tmp_path, like).state
        local = restored.local.algorithm if wrapped else restored.local
        np.testing.assert_array_equal(local.d["w"], np.arange(8) / halves)
        assert not local.new["w"].any()
        # No leaf was gathered: each is where the state wants it.
        assert local.d["w"].sharding == local.new["w"].sharding == sharding
        checkpoint.save(tmp_path, step + 1, restored)
