"""State is not trained, and whatever a loss changes is applied exactly or rejected."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx
from support.call_forms import in_every_form

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion")
X = np.random.default_rng(0).normal(size=(3, 4, 2)).astype(np.float32)


def trainer_of(form, loss, **options):
    return form.execute(
        jd.all_reduce(optax.adamw(0.1, weight_decay=0.5)), loss, workers=3, **options
    )


def check(form, model, change, **options):
    def loss(model, x, key):
        return x.sum(), change(model) or {}

    trainer = trainer_of(form, loss, **options)
    trainer.check(trainer.abstract_state(model), X)


class Net(nnx.Module):
    def __init__(self):
        self.online, self.target = (nnx.Linear(2, 2, rngs=nnx.Rngs(0)) for _ in range(2))
        self.carry, self.calls = nnx.data(None), 0


class Codebook(nn.Module):
    @nn.compact
    def __call__(self):
        self.variable("codes", "table", jnp.ones, 2)


def copy_to_target(net):
    nnx.update(net.target, nnx.state(net.online))


def advance_carry(net):
    net.carry = net.online(jnp.ones(2) if net.carry is None else net.carry)
    return {"output": net.carry.mean()}


def advance_cache(net):
    net.new = nnx.Cache(net.new[...] + 1 if hasattr(net, "new") else jnp.ones(2))
    return {"output": net.new[...].mean()}


ONES = np.ones(2, np.float32)
LOST = {
    "'b' to float32, but it began as int32": (
        lambda: {"w": ONES, "b": 0},
        lambda m: {"b": m["b"] + 0.5},
        {"mutable": "b"},
    ),
    "began as bfloat16": (
        lambda: {"w": ONES, "b": ONES.astype(jnp.bfloat16)},
        lambda m: {"b": m["w"]},
        {"mutable": "b"},
    ),
    "sets 'carry' of its module": (Net, advance_carry, {}),
    "sets 'calls' of its module": (Net, lambda net: setattr(net, "calls", net.calls + 1), {}),
    "sets 'net/new' of its module": (
        lambda: {"net": Net()},
        lambda m: advance_cache(m["net"]),
        {},
    ),
    "'target/bias', which is frozen": (Net, copy_to_target, {"frozen": "target"}),
    "'target/bias', which is in an NNX module": (
        Net,
        lambda net: {"target": net.online},
        {"mutable": "target"},
    ),
    "returns a value for 'state/mean'": (
        lambda: {"state": {"mean": ONES}},
        lambda m: {"state": {"mean": 2 * ONES}},
        {},
    ),
    "in the Linen collection 'codes'": (
        lambda: {"params": {"w": ONES}, "codes": {"table": ONES}},
        Codebook().apply,
        {},
    ),
    "'kl' would be trained, although it is in the Linen": (
        lambda: {"params": {"w": ONES}, "kl": {"z": (ONES,)}},
        lambda m: nn.Dropout(0.0, deterministic=True).apply(m, None),
        {},
    ),
    "a Variable and not an nnx.Param": (
        lambda: {"w": nnx.Param(jnp.ones(2)), "table": nnx.Variable(jnp.ones(2))},
        lambda m: None,
        {},
    ),
}


@pytest.mark.parametrize("message", LOST)
@in_every_form
def test_an_update_that_is_not_applied_exactly_is_rejected(form, message):
    make, change, options = LOST[message]
    with pytest.raises(jd.Refused, match=message):
        check(form, make(), change, **options)


@in_every_form
def test_a_module_that_is_updated_in_place_may_also_report_its_state(form):
    class Counter(Net):
        def __init__(self):
            super().__init__()
            self.count = nnx.Variable(jnp.zeros(()))

    def update(net):
        copy_to_target(net)
        net.count[...] += 1
        return {"count": 2 * net.count[...]}

    check(form, Counter(), update, mutable=["target", "count"])
    with pytest.raises(jd.Refused, match="'count', which is in an NNX module"):
        check(form, Counter(), lambda net: {"count": net.count[...] + 1}, mutable="count")


@in_every_form
def test_state_that_begins_as_the_error_advises_keeps_its_fractions(form):
    trainer = trainer_of(form, lambda m, x, key: (m["w"], {"b": 0.9 * m["b"] + 0.5}), mutable="b")
    state = trainer.init({"w": 1.0, "b": jnp.asarray(0, jnp.float32)})
    state, _ = trainer.steps(state, np.stack([X] * 10))
    assert float(trainer.readout(state)["b"]) == pytest.approx(5 * (1 - 0.9**10))


@in_every_form
def test_a_loss_may_write_back_the_state_of_a_functional_call(form):
    def call(net):
        _, (_, state) = nnx.call(nnx.split(net)).online(jnp.ones(2))
        nnx.update(net, state)

    check(form, Net(), call)


@in_every_form
def test_a_module_may_store_an_array_that_the_next_step_would_not_read(form):
    def attend(net):
        net.carry = nn.softmax(net.online(jnp.ones(2)))
        return {"output": net.carry.mean()}

    check(form, Net(), attend)


@in_every_form
def test_a_module_may_store_a_number_or_a_variable_that_every_call_sets_anew(form):
    def note(net):
        net.penalty = nnx.Variable(net.online.bias[...].sum())
        return {"penalty": net.penalty[...]}

    check(form, Net(), note)
    check(form, Net(), lambda net: setattr(net, "calls", 2))


@in_every_form
def test_variables_of_another_type_are_trained_if_the_model_has_no_param(form):
    check(form, {"w": nnx.Variable(jnp.ones(2))}, lambda m: None)


@in_every_form
def test_a_weight_that_looks_like_a_sown_value_is_rejected_if_the_loss_reads_it(form):
    model = {"params": ONES, "losses": {"w": (ONES,)}}
    check(form, model, lambda m: None)
    trainer = trainer_of(form, lambda m, x: (m["params"] * m["losses"]["w"][0]).sum())
    with pytest.raises(jd.Refused, match="'losses/w/0' is not trained"):
        trainer.check(trainer.abstract_state(model), X)


@pytest.mark.parametrize("wrap", [lambda loss: loss, jax.jit], ids=["plain", "jitted"])
@in_every_form
def test_constants_of_linen_stay_as_they_are_once_they_are_frozen_as_the_error_advises(form, wrap):
    @wrap
    def loss(variables, x):
        return Codebook().apply(variables) or variables["codes"]["table"] @ variables["params"]["w"]

    model = {"params": {"w": ONES}, "codes": {"table": ONES}}
    trainer = trainer_of(form, loss)
    with pytest.raises(jd.Refused, match="frozen='codes'.* allow='model_state'"):
        trainer.step(trainer.init(model), X)
    trainer = trainer_of(form, loss, frozen="codes")
    trained = trainer.readout(trainer.step(trainer.init(model), X)[0])
    np.testing.assert_array_equal(trained["codes"]["table"], ONES)


@in_every_form
def test_a_metric_of_one_weight_may_have_its_name(form):
    check(form, {"mix": ONES}, lambda m: {"mix": nn.softmax(m["mix"])})
    with pytest.raises(jd.Refused, match="returns a value for 'target'"):
        check(
            form, {"w": ONES, "target": 2 * ONES}, lambda m: {"target": (m["target"] + m["w"]) / 2}
        )


@in_every_form
def test_a_linen_collection_of_adapters_or_under_params_is_trained(form):
    dropout = nn.Dropout(0.0, deterministic=True)
    check(form, {"params": {"w": ONES}, "lora": {"a": 2 * ONES}}, lambda m: dropout.apply(m, None))
    check(
        form,
        {"params": {"codes": {"table": ONES}}},
        lambda m: Codebook().apply({"codes": m["params"]["codes"]}),
    )


@in_every_form
def test_an_unsigned_counter_may_add_a_signed_count(form):
    def count(model):
        return {"seen": model["seen"] + (model["w"] > 0).sum()}

    check(form, {"w": ONES, "seen": np.uint32(0)}, count, mutable="seen")


@in_every_form
def test_modes_sown_values_and_updates_of_mutable_weights_pass(form):
    def change(net):
        net.eval()
        net.seen = nnx.Intermediate(jnp.ones(2))
        copy_to_target(net)

    check(form, Net(), change, mutable="target")


@pytest.mark.medium
@in_every_form
def test_statistics_in_the_state_of_a_module_are_updated_as_by_the_module(form):
    graph, state = nnx.split(nnx.BatchNorm(2, momentum=0.5, rngs=nnx.Rngs(0)))
    trainer = trainer_of(form, lambda state, x, key: (nnx.merge(graph, state)(x).sum(), {}))
    trained = trainer.readout(trainer.step(trainer.init(state), X)[0])
    np.testing.assert_allclose(trained["mean"][...], X.mean((0, 1)) / 2, atol=1e-6)
