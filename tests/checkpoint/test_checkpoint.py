"""Checkpoints: bit for bit on any devices, every damage detected, nothing bad over something good."""

import json
import shutil
import sys
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample
from fsspec.registry import _registry
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import jaxdist as jd
from jaxdist import checkpoint
from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.partition import SharedEntries
from jaxdist.checkpoint import writing
from jaxdist.processes import keepalive
from jaxdist.storage import manifest

KINDS = ("flipped", "truncated", "deleted")


class Kept(NamedTuple):
    params: Any
    keys: Any
    steps: Any
    inner: Any
    nothing: Any


def state_of(seed=0):
    rng = np.random.default_rng(seed)
    return State(
        jnp.int32(seed),
        {
            "w": jnp.asarray(rng.normal(size=(3, 4)), jnp.float32),
            "none": None,
            "a/b.c": jnp.zeros(2),
        },
        Kept(
            jnp.asarray(rng.normal(size=(8, 5)), jnp.bfloat16),
            (jax.random.split(jax.random.key(seed), 8), jax.random.key(seed, impl="rbg")),
            jnp.arange(8, dtype=jnp.int32),
            optax.EmptyState(),
            jnp.zeros((8, 0)),
        ),
    )


def bits(x):
    data = jax.random.key_data(x) if jnp.issubdtype(x.dtype, jax.dtypes.prng_key) else x
    return str(x.dtype), x.shape, np.asarray(data).tobytes()


def assert_same(a, b):
    assert jax.tree.structure(a) == jax.tree.structure(b)
    assert [bits(x) for x in jax.tree.leaves(a)] == [bits(x) for x in jax.tree.leaves(b)]


def damage(path, kind):
    if kind == "deleted":
        path.unlink()
        return
    data = bytearray(path.read_bytes())
    if kind == "flipped":
        data[len(data) // 2] ^= 1
    path.write_bytes(data if kind == "flipped" else data[:-1])


def files_of(path):
    return sorted(p for p in path.rglob("*") if p.is_file())


def placed(state, devices):
    mesh = Mesh(np.array(devices), ("worker",))

    def on(spec):
        return lambda x: jax.device_put(x, NamedSharding(mesh, spec))

    local = jax.tree.map(
        lambda x: on(PartitionSpec("worker") if x.ndim else PartitionSpec())(x), state.local
    )
    shared = jax.tree.map(on(PartitionSpec()), (state.step, state.shared))
    return State(*shared, local)


def structs(state):
    return jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding), state
    )


@pytest.mark.medium
def test_a_round_trip_is_bit_for_bit(tmp_path):
    state = state_of(3)
    extra = {"seed": 3, "loss": 0.1, "names": ["é"], "more": {"none": None}}
    checkpoint.save(tmp_path / "new" / "run", 3, state, extra=extra)
    restored = checkpoint.restore(tmp_path / "new" / "run", state)
    assert restored.step == 3
    assert restored.extra == extra
    assert restored.refused == ()
    assert_same(restored.state, state)


def test_an_empty_folder_restores_none(tmp_path):
    assert checkpoint.restore(tmp_path, state_of()) is None
    assert checkpoint.restore(tmp_path / "nowhere", state_of()) is None
    assert not (tmp_path / "nowhere").exists()


@pytest.mark.slow
@pytest.mark.essential
def test_the_target_decides_on_which_devices_a_state_is_placed(tmp_path):
    state = state_of()
    checkpoint.save(tmp_path, 1, placed(state, jax.devices()[:8]))
    like = placed(state_of(5), jax.devices()[:2])
    for target in (like, structs(like)):
        restored = checkpoint.restore(tmp_path, target)
        assert_same(restored.state, state)
        for got, want in zip(*map(jax.tree.leaves, (restored.state, like)), strict=True):
            assert got.sharding.is_equivalent_to(want.sharding, got.ndim)


@pytest.mark.essential
@pytest.mark.slow
def test_a_run_resumes_on_other_devices(tmp_path):
    def loss(params, batch, key):
        return jnp.mean((batch @ params - 1.0) ** 2), {}

    def trainer(devices):
        mesh = jax.make_mesh((devices,), ("worker",), devices=jax.devices()[:devices])
        algorithm = jd.gossip(optax.sgd(0.1, momentum=0.9), jd.topology.ring(8))
        return jd.execute(algorithm, loss, workers=8, mesh=mesh, reproducible=True)

    batch = np.random.default_rng(0).normal(size=(8, 4, 3)).astype(np.float32)
    many, few = trainer(8), trainer(2)
    state, _ = many.step(many.init(jnp.ones(3)), batch)
    checkpoint.save(tmp_path, 1, state)
    restored = checkpoint.restore(tmp_path, few.init(jnp.zeros(3)))
    assert_same(restored.state, state)
    on_few, _ = few.step(restored.state, batch)
    on_many, _ = many.step(state, batch)
    for a, b in zip(jax.tree.leaves(on_few), jax.tree.leaves(on_many), strict=True):
        np.testing.assert_allclose(a, b, rtol=1e-5, atol=1e-6)


@pytest.fixture(scope="module")
def two_steps(tmp_path_factory):
    root = tmp_path_factory.mktemp("saved")
    state = state_of()
    state = State(state.step, {"w": state.shared["w"]}, jax.random.key(1))
    checkpoint.save(root, 1, state, extra={"at": 1})
    newer = State(state.step + 1, {"w": state.shared["w"] + 1}, jax.random.key(2))
    checkpoint.save(root, 2, newer, extra={"at": 2})
    return root, state


@pytest.mark.medium
@pytest.mark.parametrize("kind", sample(KINDS, ["flipped", "deleted"]))
def test_any_damage_to_any_file_is_detected_and_the_older_step_is_taken(two_steps, tmp_path, kind):
    saved, state = two_steps
    names = [p.relative_to(saved) for p in files_of(saved / "2")]
    assert len(names) >= 6
    root = tmp_path / "run"
    shutil.copytree(saved, root)
    for name in names:
        if kind != "deleted" and not (root / name).stat().st_size:
            continue
        whole = (root / name).read_bytes()
        damage(root / name, kind)
        fault = manifest.find_fault(root / "2")
        assert name.name in fault, (name, fault)
        assert "\n" not in fault
        restored = checkpoint.restore(root, state)
        assert (restored.step, restored.extra) == (1, {"at": 1})
        assert restored.refused == (f"step 2 refused: {fault}",)
        assert_same(restored.state, state)
        (root / name).write_bytes(whole)
    assert checkpoint.restore(root, state).step == 2


def test_every_bit_of_the_manifest_is_guarded(two_steps, tmp_path):
    saved, _ = two_steps
    shutil.copytree(saved / "2", tmp_path / "2")
    whole = (tmp_path / "2" / "manifest.json").read_bytes()
    listing = json.loads(whole)
    for place in range(0, len(whole), 7):
        data = bytearray(whole)
        data[place] ^= 1
        (tmp_path / "2" / "manifest.json").write_bytes(data)
        try:
            harmless = json.loads(data) == listing
        except ValueError:
            harmless = False
        assert harmless or manifest.find_fault(tmp_path / "2")


def test_a_file_outside_the_manifest_is_rejected(two_steps, tmp_path):
    shutil.copytree(two_steps[0] / "1", tmp_path / "1")
    (tmp_path / "1" / "state" / "d" / "more").write_bytes(b"x")
    assert "more is not in manifest.json" in manifest.find_fault(tmp_path / "1")


def test_only_corrupt_steps_give_an_error_that_lists_them(two_steps, tmp_path):
    root = tmp_path / "run"
    shutil.copytree(two_steps[0], root)
    for step in ("1", "2"):
        damage(root / step / "about" / "metadata", "flipped")
    with pytest.raises(
        ValueError, match=r"(?s)step 2 refused: .*metadata.*step 1 refused: .*metadata"
    ):
        checkpoint.restore(root, two_steps[1])


def test_a_step_that_one_process_cannot_read_is_taken_by_none(two_steps, monkeypatch):
    faults = iter(["its disk", "", "", ""])

    def exchange(name, moved):
        return keepalive.Exchange(moved, lambda fault: [fault, next(faults)], lambda value: value)

    monkeypatch.setattr(keepalive, "begin_exchange", exchange)
    restored = checkpoint.restore(two_steps[0], two_steps[1])
    assert (restored.step, restored.refused) == (1, ("step 2 refused: its disk",))


def test_a_requested_step_has_no_fallback(two_steps, tmp_path):
    root = tmp_path / "run"
    shutil.copytree(two_steps[0], root)
    assert checkpoint.restore(root, two_steps[1], step=1).step == 1
    damage(root / "2" / "about" / "metadata", "truncated")
    with pytest.raises(ValueError, match="step 2 refused"):
        checkpoint.restore(root, two_steps[1], step=2)
    with pytest.raises(ValueError, match=r"no step 7 .* \[1, 2\]"):
        checkpoint.restore(root, two_steps[1], step=7)


def test_the_latest_step_is_the_newest_that_is_intact(two_steps, tmp_path):
    root, *_ = two_steps
    copy = shutil.copytree(root, tmp_path / "copy")
    newest, older = reversed(jd.checkpoint.steps(copy))
    assert jd.checkpoint.latest(copy) == jd.checkpoint.latest(f"file://{copy}") == newest
    damage(files_of(copy / str(newest))[0], "flipped")
    assert jd.checkpoint.latest(copy) == jd.checkpoint.latest(f"file://{copy}") == older
    damage(copy / str(older) / manifest.MANIFEST, "deleted")
    assert jd.checkpoint.latest(copy) is None
    assert jd.checkpoint.latest(tmp_path / "nowhere") is None


def test_a_step_without_manifest_is_skipped(two_steps, tmp_path):
    root = tmp_path / "run"
    shutil.copytree(two_steps[0], root)
    (root / "2" / "manifest.json").unlink()
    restored = checkpoint.restore(root, two_steps[1])
    assert restored.step == 1
    assert "its save was interrupted" in restored.refused[0]


def test_leftovers_of_a_killed_save_are_ignored_and_then_removed(two_steps, tmp_path):
    root = tmp_path / "run"
    shutil.copytree(two_steps[0], root)
    left = root / "3.orbax-checkpoint-tmp"
    shutil.copytree(root / "2", left)
    (root / "notes.orbax-checkpoint-tmp").mkdir()
    assert checkpoint.restore(root, two_steps[1]).step == 2
    assert left.exists()
    checkpoint.save(root, 3, two_steps[1])
    assert not left.exists()
    assert (root / "notes.orbax-checkpoint-tmp").exists()
    assert checkpoint.restore(root, two_steps[1]).step == 3


def test_a_step_is_never_overwritten_and_a_broken_one_is_set_aside(two_steps, tmp_path):
    root = tmp_path / "run"
    shutil.copytree(two_steps[0], root)
    with pytest.raises(ValueError, match="already holds an intact step 2"):
        checkpoint.save(root, 2, two_steps[1])
    damage(root / "2" / "about" / "metadata", "flipped")
    broken = (root / "2" / "about" / "metadata").read_bytes()
    checkpoint.save(root, 2, two_steps[1])
    assert checkpoint.restore(root, two_steps[1]).refused == ()
    assert (root / "2.refused-1" / "about" / "metadata").read_bytes() == broken

    (root / "2" / "about" / "metadata").write_bytes(b"broken again")
    checkpoint.save(root, 2, two_steps[1])
    kept = [(root / f"2.refused-{n}" / "about" / "metadata").read_bytes() for n in (1, 2)]
    assert kept == [broken, b"broken again"]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (
            lambda s: s._replace(shared={"w": s.shared["w"].astype(jnp.bfloat16)}),
            "'w'.*float32.*bfloat16",
        ),
        (lambda s: s._replace(shared={"w": s.shared["w"].T}), r"'w'.*shape \[3, 4\].*\[4, 3\]"),
        (lambda s: s._replace(shared={"v": s.shared["w"]}), "missing: .*'v'.* unexpected: .*'w'"),
        (
            lambda s: s._replace(local=jax.random.key(0, impl="rbg")),
            "local has dtype key<fry>.*key<rbg>",
        ),
        (lambda s: s._replace(step=0), "step is 0, not an array"),
    ],
)
def test_another_tree_shape_or_dtype_is_named(two_steps, change, message):
    with pytest.raises(ValueError, match=message):
        checkpoint.restore(two_steps[0], change(two_steps[1]))


@pytest.mark.medium
def test_trained_arrays_are_widened_and_frozen_ones_are_not(two_steps, tmp_path):
    """A run without master weights has stored them in 16 bits."""
    half, whole = jnp.full((2, 2), 0.1, jnp.bfloat16), jnp.zeros((2, 2))
    state = two_steps[1]._replace(shared=SharedEntries({"lora": half}, {"base": half}, {}, None))
    checkpoint.save(tmp_path, 1, state)
    like = state._replace(shared=state.shared._replace(algorithm={"lora": whole}))
    restored = checkpoint.restore(tmp_path, like).state.shared.algorithm["lora"]
    assert restored.dtype == jnp.float32
    assert (restored == half.astype(jnp.float32)).all()
    with pytest.raises(jd.Refused, match=r"\['base'\] has dtype bfloat16, expected float32"):
        checkpoint.restore(
            tmp_path, state._replace(shared=state.shared._replace(frozen={"base": whole}))
        )


@pytest.mark.parametrize("dtype", [jnp.float32, jnp.bfloat16])
def test_nan_is_not_saved_and_infinity_is(two_steps, tmp_path, dtype):
    state = two_steps[1]._replace(shared={"w": jnp.ones((2, 2), dtype).at[1, 1].set(np.nan)})
    with pytest.raises(FloatingPointError, match=r"NaN and is not saved: shared\['w'\]"):
        checkpoint.save(tmp_path / "run", 3, state)
    assert not (tmp_path / "run").exists()
    state = state._replace(shared={"w": state.shared["w"].at[1, 1].set(np.inf)})
    checkpoint.save(tmp_path / "run", 3, state)
    assert checkpoint.restore(tmp_path / "run", state).state.shared["w"][1, 1] == np.inf


@pytest.mark.medium
def test_nan_of_one_worker_is_named_with_it(tmp_path):
    state = placed(state_of(), jax.devices()[:8])
    params = state.local.params.at[5, 2].set(np.nan)
    with pytest.raises(
        FloatingPointError, match=r"NaN and is not saved: local\.params of worker 5$"
    ):
        checkpoint.save(tmp_path, 1, state._replace(local=state.local._replace(params=params)))


@pytest.mark.parametrize(
    "extra", [{"a": float("nan")}, {"a": {1}}, {1: 2}, {"a": (1,)}, [1], {"a": "x" * 2**24}]
)
def test_extra_comes_back_as_it_was_or_is_rejected(two_steps, tmp_path, extra):
    with pytest.raises(ValueError, match="extra"):
        checkpoint.save(tmp_path / "run", 3, two_steps[1], extra=extra)
    assert not (tmp_path / "run").exists()


def test_json_that_is_too_large_is_not_read(two_steps, tmp_path):
    shutil.copytree(two_steps[0] / "1", tmp_path / "1")
    with (tmp_path / "1" / "manifest.json").open("r+b") as file:
        file.truncate(2**40)
    assert "at most" in manifest.find_fault(tmp_path / "1")
    shutil.copytree(two_steps[0] / "1", tmp_path / "2")
    with (tmp_path / "2" / "state" / "_METADATA").open("r+b") as file:
        file.truncate(2**25)
    manifest.write(tmp_path / "2")
    with pytest.raises(ValueError, match="_METADATA has .* at most"):
        checkpoint.restore(tmp_path, two_steps[1], step=2)


@pytest.mark.parametrize(
    ("field", "value"), [("shape", (4, 4)), ("shape", (2, 4)), ("dtype", jnp.bfloat16)]
)
def test_a_step_with_false_array_metadata_is_rejected(two_steps, tmp_path, field, value):
    shutil.copytree(two_steps[0] / "1", tmp_path / "1")
    about = tmp_path / "1" / "about" / "metadata"
    metadata = json.loads(about.read_bytes())
    what = {"shape": (3, 4), "dtype": jnp.float32, field: value}
    like = two_steps[1]._replace(shared={"w": jnp.zeros(**what)})
    metadata["leaves"][1][1:] = [list(what["shape"]), str(like.shared["w"].dtype)]
    about.write_text(json.dumps(metadata))
    manifest.write(tmp_path / "1")
    with pytest.raises(ValueError, match="is stored as"):
        checkpoint.restore(tmp_path, like)
    metadata["leaves"] = [1, [2]]
    about.write_text(json.dumps(metadata))
    manifest.write(tmp_path / "1")
    with pytest.raises(ValueError, match="step 1 refused: .* lacks leaves"):
        checkpoint.restore(tmp_path, like)


def test_keep_retains_the_newest_and_ignores_abandoned_later_steps(two_steps, tmp_path):
    state = two_steps[1]
    for step in (1, 2, 10):
        shutil.copytree(two_steps[0] / "1", tmp_path / str(step))
    for step in (3, 4):
        writing.write(tmp_path, step, writing.prepare_state(state), keep=2)
    assert checkpoint.steps(tmp_path) == [3, 4, 10]
    assert sorted(p.name for p in tmp_path.iterdir()) == ["10", "3", "4"]


@pytest.mark.parametrize(("step", "keep"), [(-1, None), (True, None), (1.0, None), (1, 0)])
def test_invalid_numbers_are_rejected(two_steps, tmp_path, step, keep):
    with pytest.raises(ValueError, match="not a number of steps"):
        checkpoint.save(tmp_path, step, two_steps[1], keep=keep)


def test_a_scheme_that_nothing_reads_is_rejected_and_the_package_is_named(two_steps, monkeypatch):
    monkeypatch.setitem(sys.modules, "gcsfs", None)
    monkeypatch.delitem(_registry, "gs", raising=False)  # another test may have used it
    with pytest.raises(
        ValueError, match="no package for gs:// is installed; run pip install gcsfs"
    ):
        checkpoint.save("gs://bucket/run", 1, two_steps[1])
    with pytest.raises(ValueError, match="'nothing'; write a path, or gs://"):
        checkpoint.save("nothing://bucket/run", 1, two_steps[1])
    monkeypatch.setitem(sys.modules, "upath", None)
    with pytest.raises(ValueError, match=r"universal_pathlib; run pip install 'jaxdist\[stores\]'"):
        checkpoint.save("memory://bucket/run", 1, two_steps[1])


def test_a_save_killed_before_its_manifest_never_was_a_checkpoint(tmp_path, monkeypatch):
    def killed(path, listed):
        raise KeyboardInterrupt

    state = state_of()
    with monkeypatch.context() as patch:
        patch.setattr(manifest, "write", killed)
        with pytest.raises(KeyboardInterrupt):
            checkpoint.save(tmp_path, 7, state)
    (unfinished,) = tmp_path.iterdir()
    assert (unfinished / "state").is_dir()
    assert checkpoint.steps(tmp_path) == []
    assert checkpoint.restore(tmp_path, state) is None
    # The first releases renamed a step before its manifest was written, and named it in this file.
    unfinished.rename(tmp_path / "7")
    (tmp_path / "saving").write_text("7")
    assert checkpoint.steps(tmp_path) == []
    assert checkpoint.restore(tmp_path, state) is None
    checkpoint.save(tmp_path, 7, state)
    assert_same(checkpoint.restore(tmp_path, state).state, state)
    # What lost its manifest afterwards is damaged, and is not forgotten.
    (tmp_path / "7" / "manifest.json").unlink()
    with pytest.raises(ValueError, match="step 7 refused"):
        checkpoint.restore(tmp_path, state)


def test_leaves_of_the_same_path_are_told_apart(tmp_path):
    class Key:
        """A key of a dict whose text says nothing."""

        def __init__(self, rank):
            self.rank = rank

        def __lt__(self, other):
            return self.rank < other.rank

        def __repr__(self):
            return "Key()"

    first, second = Key(1), Key(2)
    checkpoint.save(tmp_path, 1, {first: jnp.ones(2), second: jnp.zeros(2)})
    state = checkpoint.restore(tmp_path, {first: jnp.zeros(2), second: jnp.zeros(2)}).state
    assert (state[first].tolist(), state[second].tolist()) == ([1, 1], [0, 0])


def test_a_nan_is_found_among_arrays_on_different_devices(tmp_path):
    first, second = jax.devices()[:2]
    state = {"a": jax.device_put(jnp.ones(2), first), "b": jax.device_put(jnp.ones(2), second)}
    jd.checkpoint.save(tmp_path, 1, state)
    with pytest.raises(FloatingPointError, match=r"is not saved: \['b'\]$"):
        jd.checkpoint.save(tmp_path, 2, {**state, "b": state["b"] * jnp.nan})


def test_orbax_has_nothing_to_remark_on_a_save(tmp_path, monkeypatch):
    remarks = []
    monkeypatch.setattr("absl.logging.log_first_n", lambda *remark: remarks.append(remark))
    jd.checkpoint.save(tmp_path, 1, {"weights": jnp.zeros(1 << 20)})
    assert [text for level, text, *_ in remarks if "OCDBT" in text] == []
    stored_bytes = sum(file.stat().st_size for file in tmp_path.rglob("*") if file.is_file())
    assert stored_bytes < 1 << 16  # The zeros are compressed.
