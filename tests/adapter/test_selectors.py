"""`frozen=`, `mutable=`, `personal=` and `jd.select` pick the same arrays of any model."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import one_in
from flax import nnx

import jaxdist as jd
from jaxdist.adapter.leaves import format_path
from jaxdist.adapter.roles import make_untrained
from jaxdist.adapter.split_model import list_entries, split
from jaxdist.algorithms.optax_tools.mask_views import choose_view

pytestmark = pytest.mark.usefixtures("standard_promotion")


class Net(nnx.Module):
    def __init__(self, *, stateful=False, tied=False):
        rngs, ones = nnx.Rngs(0), nnx.initializers.ones
        self.layers = nnx.List([nnx.Linear(2, 2, kernel_init=ones, bias_init=ones, rngs=rngs)])
        self.layers.append(nnx.LoRA(2, 1, 2, a_initializer=ones, b_initializer=ones, rngs=rngs))
        self.out = nnx.Linear(2, 2, kernel_init=ones, use_bias=False, rngs=rngs)
        if stateful:
            self.norm = nnx.BatchNorm(2, use_bias=False, rngs=rngs)
        if tied:
            self.out.kernel = self.layers[0].kernel


def having(role, model, **selectors):
    """The first paths of the arrays that have a role."""
    given = {"mutable": (), "frozen": (), "average": False} | selectors
    entries = list_entries(split(model, make_untrained(**given)))
    return sorted(format_path(entry.path) for entry, _ in entries if entry.role.value == role)


KERNELS = ["layers/0/kernel", "out/kernel"]


@pytest.mark.parametrize("role", ["frozen", "mutable", "personal"])
@pytest.mark.parametrize(
    ("selector", "expected"),
    [
        ("layers/0", ["layers/0/bias", "layers/0/kernel"]),
        ("params/out", ["out/kernel"]),
        ("layers/*/kernel", KERNELS[:1]),
        ("**/kernel", KERNELS),
        ({"out", "layers/?/ker*"}, KERNELS),
        (nnx.LoRAParam, ["layers/1/lora_a", "layers/1/lora_b"]),
        (nnx.Not(nnx.LoRAParam), ["layers/0/bias", *KERNELS]),
        (nnx.PathContains("kernel"), KERNELS),
        (lambda x: x.ndim == 1, ["layers/0/bias"]),
        (lambda path, x: path[-1] == "kernel" and x.ndim == 2, KERNELS),
        ({"out": True, "layers": False}, ["out/kernel"]),
        ("a module of booleans", KERNELS),
        ("a state of booleans", KERNELS),
    ],
)
def test_every_kind_of_selector_picks_its_arrays(role, selector, expected):
    if isinstance(selector, str) and selector.endswith("of booleans"):
        tree = Net() if "module" in selector else nnx.state(Net())
        selector = jax.tree.map(lambda x: x.shape == (2, 2), tree)
    assert having(role, Net(), **{role: selector}) == expected


def test_a_tied_array_is_picked_by_any_of_its_paths():
    for path in ("out", "layers/0/kernel"):
        assert having("frozen", Net(tied=True), frozen=path) == ["layers/0/kernel"]


def test_a_frozen_layer_keeps_updating_its_statistics_unless_they_are_named():
    model, statistics = Net(stateful=True), ["norm/mean", "norm/var"]
    assert having("mutable", model, frozen=nnx.Not(nnx.LoRAParam)) == statistics
    assert having("mutable", model, frozen="norm") == statistics
    assert having("mutable", model, frozen=["norm", nnx.BatchStat]) == []
    assert having("mutable", {"teacher": model, "student": Net()}, frozen="teacher") == []


def test_a_key_with_slashes_is_a_path_and_one_with_brackets_is_no_glob():
    model = {"a": {"w": 1.0}, "a/b": {"w": 1.0}, "c[0]": 1.0, "c0": 1.0}
    assert having("frozen", model, frozen="a") == ["a/b/w", "a/w"]
    assert having("frozen", model, frozen="a/b") == ["a/b/w"]
    assert having("frozen", model, frozen="c[0]") == ["c[0]"]


def test_a_collection_without_arrays_may_be_named():
    assert having("mutable", {"params": 1.0, "batch_stats": {}}, mutable="batch_stats") == []


@pytest.mark.parametrize(
    ("selector", "message"),
    [
        ("layers/2", r"no such key; expected one of \['0', '1'\] below 'layers'"),
        (nnx.BatchStat, "frozen=BatchStat matches no array of the model; its arrays are layers/0"),
        (lambda x: False, "matches no array"),
        ({"output": True}, "true at 'output', which the model does not have"),
    ],
)
def test_a_selector_that_matches_nothing_is_rejected(selector, message):
    with pytest.raises(jd.Refused, match=message):
        having("frozen", Net(), frozen=selector)


def decayed(optimizer, model, algorithm=jd.all_reduce, **options):
    """The weights that a step without a gradient has moved."""
    trainer = jd.execute(algorithm(optimizer), lambda *_: (jnp.zeros(()), {}), workers=2, **options)
    state, _ = trainer.step(trainer.init(model), np.zeros((2, 1), np.float32))
    weights = nnx.to_flat_state(nnx.state(trainer.readout(state), nnx.Param))
    return sorted(format_path(path) for path, x in weights if (x[...] != 1).any())


def decay(mask):
    return optax.chain(optax.add_decayed_weights(0.5, mask), optax.sgd(1.0))


@pytest.mark.medium
@pytest.mark.parametrize("stateful", [False, True])
@pytest.mark.parametrize(
    "options",
    one_in(
        3,
        [{}, {"frozen": nnx.LoRAParam}, {"personal": "out"}, {"algorithm": jd.sharded_all_reduce}],
    ),
)
def test_select_picks_the_same_arrays_whatever_else_the_model_has(stateful, options):
    def make():
        return Net(stateful=stateful)

    assert decayed(decay(jd.select(make, "**/kernel")), make(), **options) == KERNELS
    labels = jd.select(make(), decayed=["out", "**/bias"], kept=...)
    optimizer = optax.partition({"decayed": decay(None), "kept": optax.sgd(1.0)}, labels)
    assert decayed(optimizer, make(), **options) == ["layers/0/bias", "out/kernel"]


MASKS = {
    "by key": lambda _: lambda p: jax.tree.map_with_path(lambda at, _: at[-1].key == "kernel", p),
    "from the state": lambda state: jax.tree.map(lambda x: x.shape == (2, 2), state),
    "from a dict": lambda state: jax.tree.map(lambda x: x.shape == (2, 2), nnx.to_pure_dict(state)),
}


@pytest.mark.medium
@pytest.mark.parametrize("stateful", [False, True])
@pytest.mark.parametrize("mask", MASKS)
def test_the_masks_that_users_of_nnx_write_fit(mask, stateful):
    model = Net(stateful=stateful)
    assert decayed(decay(MASKS[mask](nnx.state(model, nnx.Param))), model) == KERNELS


def test_select_rejects_an_array_without_a_label_and_another_model():
    model = {"a": jnp.ones(1), "b": jnp.ones(1)}
    with pytest.raises(jd.Refused, match="the array 'b' has no label"):
        jd.select(model, first="a")(model)
    with pytest.raises(jd.Refused, match=r"'c', which the model of jd\.select does not have"):
        jd.select(model, "a")({"c": jnp.ones(1)})
    with pytest.raises(jd.Refused, match="either a selector or labels"):
        jd.select(model)


def list_keys(path):
    return [getattr(entry, "key", None) for entry in path]


SPELLINGS = {
    "has the key": (lambda path: "kernel" in list_keys(path), KERNELS),
    "lacks the key": (
        lambda path: not {"bias", "scale", "lora_a", "lora_b"} & {*list_keys(path)},
        KERNELS,
    ),
    "ends with the name": (lambda path: "kernel" in str(path[-1]), KERNELS),
    "whole path": (
        lambda path: jax.tree_util.keystr(path, simple=True, separator="/") == "out/kernel",
        ["out/kernel"],
    ),
}


@pytest.mark.medium
@pytest.mark.parametrize("stateful", [False, True])
@pytest.mark.parametrize("name", SPELLINGS)
def test_a_mask_finds_its_paths_whether_or_not_the_module_has_state(name, stateful):
    is_decayed, expected = SPELLINGS[name]

    def mask(params):
        return jax.tree.map_with_path(lambda path, _: is_decayed(path), params)

    assert decayed(decay(mask), Net(stateful=stateful)) == expected


def by_path(is_decayed):
    return decay(lambda params: jax.tree.map_with_path(lambda path, _: is_decayed(path), params))


def test_a_mask_that_picks_other_arrays_than_under_nnx_is_rejected():
    optimizer = by_path(lambda path: "bias" not in str(path) and "out" not in list_keys(path))
    with pytest.raises(jd.Refused, match="other arrays .* than under nnx.Optimizer"):
        jd.execute(jd.all_reduce(optimizer), lambda *_: None, workers=2).abstract_state(Net())


@pytest.mark.medium
@pytest.mark.parametrize("stateful", [False, True])
def test_a_checkpoint_opens_after_a_mask_has_changed_the_spelling_of_its_paths(stateful, tmp_path):
    def make_trainer(optimizer):
        return jd.execute(jd.all_reduce(optimizer), lambda *_: None, workers=2)

    model = Net(stateful=stateful)
    model.out.kernel[...] *= 3
    jd.checkpoint.save(tmp_path, 0, make_trainer(by_path(lambda path: False)).init(model))
    trainer = make_trainer(by_path(lambda path: list_keys(path)[0] == "out"))
    state = jd.checkpoint.restore(tmp_path, trainer.abstract_state(model)).state
    assert (trainer.readout(state).out.kernel[...] == 3).all()


def test_an_optimizer_that_reads_no_paths_is_not_traced_to_choose_their_spelling():
    adamw, updates = optax.adamw(0.1), []
    counted = adamw._replace(update=lambda *given: updates.append(given) or adamw.update(*given))
    choose_view(counted, nnx.eval_shape(Net))
    assert not updates


TREE = {name: {"w": np.float32(1), "bias": np.float32(1)} for name in ("body", "head")}


def no_bias(params):
    return jax.tree.map_with_path(lambda path, _: "bias" not in jax.tree_util.keystr(path), params)


def by_labels(labels):
    return optax.partition({"a": decay(no_bias), "b": optax.add_decayed_weights(2.0)}, labels)


AS_IN_OPTAX = {
    "mask": lambda: decay(no_bias(TREE)),
    "prefix": lambda: decay({"body": False, "head": True}),
    "labels": lambda: by_labels({"body": "a", "head": "b"}),
    "label function": lambda: by_labels(lambda params: {"body": "b", "head": "a"}),
}


@pytest.mark.medium
@pytest.mark.parametrize("role", ["personal", "frozen"])
@pytest.mark.parametrize("name", AS_IN_OPTAX)
def test_masks_and_labels_of_the_whole_model_mean_what_they_mean_in_optax(name, role):
    optimizer = AS_IN_OPTAX[name]()
    updates, _ = optimizer.update(optax.tree.zeros_like(TREE), optimizer.init(TREE), TREE)
    expected = optax.apply_updates(TREE, updates) | (
        {"body": TREE["body"]} if role == "frozen" else {}
    )
    algorithm = jd.federated(optimizer, local_steps=1)
    trainer = jd.execute(algorithm, lambda *_: (jnp.zeros(()), {}), workers=2, **{role: "body"})
    assert trainer.readout(trainer.step(trainer.init(TREE), np.zeros((2, 1)))[0]) == expected


def test_a_mask_function_is_a_selector_and_labels_are_not():
    assert having("personal", TREE, personal=no_bias) == ["body/w", "head/w"]
    assert jd.select(TREE, no_bias)(TREE) == no_bias(TREE)
    with pytest.raises(jd.Refused, match="frozen was given labels"):
        having("frozen", TREE, frozen={"body": "x"})
    with pytest.raises(jd.Refused, match="frozen was given labels"):
        having("frozen", TREE, frozen=lambda params: {"body": "frozen", "head": "trained"})


def test_the_names_of_linen_collections_do_not_break_other_selections():
    attack = {"params": 1.0, "perturbations": 1.0}
    assert having("trained", attack, frozen="params") == ["perturbations"]
    variables = {"params": 1.0, "batch_stats": {"mean": 1.0}}
    assert having("mutable", variables, personal="batch_stats") == ["batch_stats/mean"]


def test_a_selector_that_another_cancels_is_rejected():
    with pytest.raises(jd.Refused, match="mutable='out' has no effect"):
        having("frozen", Net(), frozen=nnx.Not(nnx.LoRAParam), mutable="out")
    with pytest.raises(jd.Refused, match="no array gets the label 'muon'.* before 'adam'"):
        jd.select(TREE, adam=..., muon="**/w")


def test_a_module_without_params_is_told_which_array_to_make_one():
    class Plain(nnx.Module):
        def __init__(self):
            self.count = jnp.int32(0)
            self.mask = jnp.ones(2)
            self.scale = nnx.Variable(jnp.ones(2))

    with pytest.raises(jd.Refused, match=r"to train 'scale', create it as nnx.Param\(value\)"):
        split(Plain(), make_untrained((), "mask", average=False))
    with pytest.raises(jd.Refused, match="are mutable or frozen$"):
        split(Plain(), make_untrained("scale", "mask", average=False))
