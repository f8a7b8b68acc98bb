"""A training of plain optax continues in a trainer, and the other way around."""

import cases
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx
from jax.sharding import PartitionSpec as P
from stand_ins.user_meshes import BATCH, PARAMS, TYPES, loss_fn, make_mesh, place

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion")

ADAM = optax.adam(optax.linear_schedule(0.0, 0.02, 8))
MUON = optax.contrib.muon(0.02)
# Every worker gets the same rows, so that any exchange changes nothing.
ROWS = jax.tree.map(lambda x: x[:8], BATCH)
REPEATED = jax.tree.map(lambda x: np.concatenate([x] * 4), ROWS)
ON_AXIS = {"worker_axis": "data", "workers": 4}


def train_plainly(params, opt_state, steps, optimizer=ADAM, loss=loss_fn, batch=ROWS):
    @jax.jit
    def step(params, opt_state):
        updates, opt_state = optimizer.update(jax.grad(loss)(params, batch), opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    for _ in range(steps):
        params, opt_state = step(params, opt_state)
    return params, opt_state


def train(trainer, state, steps, batch=REPEATED):
    for _ in range(steps):
        state, _ = trainer.step(state, batch)
    return state


def assert_same(tree, expected, atol=5e-6):
    assert jax.tree.structure(tree) == jax.tree.structure(expected)
    for x, y in zip(jax.tree.leaves(tree), jax.tree.leaves(expected), strict=True):
        np.testing.assert_allclose(np.float64(x), np.float64(y), atol=atol)


def check_there_and_back(trainer, optimizer=ADAM, put=lambda tree: tree, atol=5e-6):
    """Takes 3 plain steps, 4 of the trainer, and compares them with 7 plain ones."""
    params, opt_state = train_plainly(PARAMS, optimizer.init(PARAMS), 3, optimizer)
    expected = train_plainly(params, opt_state, 4, optimizer)
    state = trainer.init(put(params), opt_state=opt_state, step=3)
    unpacked = trainer.unpack(train(trainer, state, 4))
    assert_same(unpacked[:2], expected, atol)
    assert unpacked.step == 7
    return unpacked


ALGORITHMS = {
    "all_reduce": lambda: jd.all_reduce(ADAM),
    "diloco": lambda: jd.diloco(ADAM, optax.sgd(1.0), period=5),
    "zero": lambda: jd.sharded_all_reduce(ADAM),
    "zero by leaves": lambda: jd.sharded_all_reduce(ADAM, unit="leaf"),
    "gossip": lambda: jd.gossip(ADAM, jd.topology.ring(4)),
    "ema": lambda: jd.averaged(jd.local_sgd(ADAM, period=5), decay=0.9),
    "ema of diloco": lambda: jd.averaged(jd.diloco(ADAM, optax.sgd(1.0), period=5), decay=0.9),
}


@pytest.mark.parametrize("name", ALGORITHMS)
@pytest.mark.medium
def test_a_training_moves_in_and_out_in_the_middle_of_a_round(name):
    check_there_and_back(jd.execute(ALGORITHMS[name](), loss_fn, **ON_AXIS))


def test_the_reference_tells_a_fresh_optimizer_from_a_continued_one():
    params, opt_state = train_plainly(PARAMS, ADAM.init(PARAMS), 3)
    with pytest.raises(AssertionError):
        assert_same(
            train_plainly(params, ADAM.init(params), 4)[0], train_plainly(params, opt_state, 4)[0]
        )


@pytest.mark.parametrize("kind", TYPES)
@pytest.mark.parametrize("name", ["plain", "diloco", "zero", "zero by leaves"])
@pytest.mark.medium
def test_the_moments_are_split_like_the_model(kind, name):
    mesh = make_mesh(kind, fsdp=8)
    options = {} if name == "plain" else {"worker_axis": "fsdp", "workers": 2}
    algorithm = ALGORITHMS.get(name, ALGORITHMS["all_reduce"])()
    trainer = jd.execute(algorithm, loss_fn, mesh=mesh, **options)
    unpacked = check_there_and_back(trainer, put=lambda x: place(x, mesh, P("fsdp")))
    assert unpacked.opt_state[0].nu["up"].sharding == unpacked.params["up"].sharding

    with jax.set_mesh(mesh):
        again = trainer.unpack(trainer.init(**unpacked._asdict()))
    assert_same(again, unpacked, atol=0)


@pytest.mark.medium
def test_muon_continues_in_zero_and_its_state_stays_split():
    trainer = jd.execute(jd.sharded_all_reduce(MUON), loss_fn, **ON_AXIS)
    check_there_and_back(trainer, MUON, atol=2e-4)

    trainer = jd.execute(jd.sharded_all_reduce(ADAM), loss_fn, worker_axis="data")
    moment = trainer.unpack(trainer.init(PARAMS)).opt_state[0].mu["up"]
    assert moment.addressable_shards[0].data.size == moment.size // 8


@cases.by_default(cases.FIRST_OF_FAMILIES, cases.ALL)
@pytest.mark.medium
def test_every_algorithm_with_an_inner_optimizer_returns_what_it_was_given(name, label):
    algorithm = cases.case(name, label).make(8)
    trainer = jd.execute(algorithm, cases.loss, workers=8)
    params = cases.start(parts=cases.case(name, label).parts)
    opt_state = trainer.unpack(trainer.init(params)).opt_state
    if algorithm.inner is not None:
        assert_same(opt_state, algorithm.inner.init(params))
    if opt_state is None:
        with pytest.raises(jd.Refused, match=r"write trainer.init\(params\)"):
            trainer.init(params, step=5)
        return

    opt_state = jax.tree.map(lambda x: x + 1 + np.arange(x.size).reshape(x.shape), opt_state)
    unpacked = trainer.unpack(trainer.init(params, opt_state=opt_state, step=5))
    assert_same(unpacked, type(unpacked)(params, opt_state, 5))


@pytest.mark.medium
def test_a_sharded_server_continues_like_a_replicated_one():
    params, opt_state = train_plainly(PARAMS, ADAM.init(PARAMS), 3)
    results = []
    for server in ("replicated", "sharded"):
        algorithm = jd.downpour(ADAM, clock=jd.clock.constant(4), server=server)
        trainer = jd.execute(algorithm, loss_fn, **ON_AXIS)
        state = trainer.init(params, opt_state=opt_state, step=3)
        assert_same(trainer.unpack(state).opt_state, opt_state, atol=0)
        results.append(trainer.unpack(train(trainer, state, 2)))
    assert_same(*results)


@pytest.mark.medium
def test_the_way_back_averages_the_workers_that_are_present():
    momentum = optax.sgd(0.5, momentum=0.9)
    local_sgd = jd.local_sgd(momentum, period=9)
    away = jd.faults.workers_lost([3])
    for algorithm, mean in ((local_sgd, 4.0), (jd.faulty(local_sgd, away), 2.0)):
        trainer = jd.execute(algorithm, lambda w, x: w * x.sum(), **ON_AXIS)
        state = train(trainer, trainer.init(np.float32(0)), 1, np.float32([1, 2, 3, 10]))
        params, opt_state, _ = trainer.unpack(state)
        np.testing.assert_allclose([params, opt_state[0].trace], [-0.5 * mean, mean])


@pytest.mark.medium
@pytest.mark.parametrize("moments", ["of all", "of the trained", "of the subtree"])
def test_frozen_arrays_need_no_moments(moments):
    def frozen_loss(params, batch):
        return loss_fn({"up": jax.lax.stop_gradient(params["up"]), **params["head"]}, batch)

    start = {"up": PARAMS["up"], "head": {"down": PARAMS["down"]}}
    params, opt_state = train_plainly(start, ADAM.init(start), 3, loss=frozen_loss)
    expected, _ = train_plainly(params, opt_state, 2, loss=frozen_loss)
    select = {
        "of all": lambda x: x,
        "of the trained": lambda x: {"head": x["head"]},
        "of the subtree": lambda x: x["head"],
    }[moments]
    given = jax.tree.map(
        lambda x: select(x) if isinstance(x, dict) else x,
        opt_state,
        is_leaf=lambda x: isinstance(x, dict),
    )

    trainer = jd.execute(jd.all_reduce(ADAM), frozen_loss, frozen="up")
    state = trainer.init(params, opt_state=given, step=3, share_frozen=True)
    assert_same(trainer.unpack(state, like=given).opt_state, given, atol=0)
    assert_same(trainer.unpack(state).opt_state, given, atol=0)
    assert_same(trainer.readout(train(trainer, state, 2)), expected)


@pytest.mark.medium
@pytest.mark.parametrize("personal", ["down", ["up", "down"]], ids=str)
def test_personal_parameters_continue_with_their_moments(personal):
    check_there_and_back(jd.execute(jd.all_reduce(ADAM), loss_fn, personal=personal, **ON_AXIS))


@pytest.mark.medium
def test_the_clients_of_a_pool_all_get_the_moments():
    params, opt_state = train_plainly(PARAMS, ADAM.init(PARAMS), 3)
    algorithm = jd.federated(ADAM, optax.sgd(1.0), local_steps=2, clients=8)
    trainer = jd.execute(algorithm, loss_fn, personal="down", workers=4)
    state = trainer.init(params, opt_state=opt_state)
    assert state.local.personal_inner[0].mu["down"].shape == (4, 2, 32, 16)
    assert_same(trainer.unpack(state).opt_state, opt_state, atol=0)


@pytest.mark.medium
@pytest.mark.parametrize("dtype", [jnp.bfloat16, jnp.float16])
def test_moments_in_16_bits_join_the_master_weights(dtype):
    params, opt_state = train_plainly(PARAMS, ADAM.init(PARAMS), 3)
    params = optax.tree.cast(params, dtype)
    opt_state = jax.tree.map(lambda x: x.astype(jnp.bfloat16) if x.ndim else x, opt_state)
    wide = jax.tree.map(lambda x: x.astype(np.float32) if x.ndim else x, (params, opt_state))
    expected, _ = train_plainly(*wide, 2)

    trainer = jd.execute(ALGORITHMS["diloco"](), loss_fn, compute_dtype=dtype, **ON_AXIS)
    state = train(trainer, trainer.init(params, opt_state=opt_state, step=3), 2)
    unpacked = trainer.unpack(state, like=opt_state)
    assert_same(unpacked.params, expected, atol=6e-3)
    assert unpacked.params["up"].dtype == dtype
    assert unpacked.opt_state[0].mu["up"].dtype == jnp.bfloat16
    assert trainer.unpack(state, like=wide[1]).opt_state[0].mu["up"].dtype == jnp.float32


@pytest.mark.medium
@pytest.mark.parametrize("has_statistics", [False, True])
@pytest.mark.parametrize("give", [lambda x: x, nnx.state], ids=["optimizer", "its state"])
def test_an_nnx_optimizer_moves_in_and_out(has_statistics, give):
    def module_loss(model, x):
        return jnp.mean(jnp.sin(model(x) - 1) ** 2)

    @nnx.jit
    def step_module(model, optimizer):
        optimizer.update(model, nnx.grad(module_loss)(model, ROWS["x"]))

    # Eleven layers of one shape are told apart by their paths, which sort in two ways.
    layers = [nnx.Linear(16, 16, use_bias=False, rngs=nnx.Rngs(i)) for i in range(11)]
    norms = [nnx.BatchNorm(16, rngs=nnx.Rngs(0))] if has_statistics else []
    model = nnx.Sequential(*norms, *layers)
    optimizer = nnx.Optimizer(model, ADAM, wrt=nnx.Param)
    with jax.numpy_rank_promotion("allow"):
        for _ in range(3):
            step_module(model, optimizer)
        trainer = jd.execute(jd.local_sgd(ADAM, period=2), module_loss, **ON_AXIS)
        state = train(trainer, trainer.init(model, opt_state=give(optimizer)), 2, REPEATED["x"])
        for _ in range(2):
            step_module(model, optimizer)

    unpacked = trainer.unpack(state)
    assert unpacked.step == 5
    assert_same(nnx.state(unpacked.params), nnx.state(model), atol=2e-5)
    assert_same(unpacked.opt_state, give(optimizer), atol=2e-5)


@pytest.mark.medium
def test_the_moments_of_a_linen_model_may_lack_the_collection():
    module = nn.Sequential([nn.BatchNorm(use_running_average=False), nn.Dense(2)])
    with jax.numpy_rank_promotion("allow"):
        variables = module.init(jax.random.key(0), ROWS["x"])
    opt_state = jax.tree.map(lambda x: x + 1, ADAM.init(variables["params"]))
    trainer = jd.execute(jd.all_reduce(ADAM), loss_fn, mutable="batch_stats")
    state = trainer.init(variables, opt_state=opt_state)
    assert_same(trainer.unpack(state).opt_state, opt_state, atol=0)


@pytest.mark.parametrize("make_key", [jax.random.key, jax.random.PRNGKey])
def test_each_worker_draws_its_own_noise(make_key):
    def add_noise(grads, key, params=None):
        key, now = jax.random.split(key)
        return jax.random.normal(now), key

    noisy = optax.GradientTransformation(lambda params: make_key(0), add_noise)
    opt_state = make_key(7)
    expected, _ = train_plainly(np.float32(0), opt_state, 1, noisy, lambda w, _: 0 * w)

    trainer = jd.execute(jd.local_sgd(noisy, period=9), lambda w, x: 0 * w, **ON_AXIS)
    state = train(trainer, trainer.init(np.float32(0), opt_state=opt_state), 1, np.ones(4))
    models = np.asarray(trainer.gradient_at(state))
    assert len({*models}) == 4
    np.testing.assert_allclose(models[0], expected, rtol=1e-6)
    assert trainer.unpack(state).opt_state.shape == make_key(0).shape


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (
            lambda: {"opt_state": optax.sgd(0.1, momentum=0.9).init(PARAMS)},
            "opt_state lacks '0/count', '0/mu/down' and 4 more, and has '0/trace/down', '0/trace/up', ",
        ),
        (lambda: {"opt_state": ADAM.init({**PARAMS, "more": np.ones(2)})}, "has '0/mu/more'"),
        (
            lambda: {"opt_state": ADAM.init(jax.tree.map(np.transpose, PARAMS))},
            r"at 0/mu/down is float32\[16, 32\], and not float32\[32, 16\]",
        ),
        (lambda: {"opt_state": jax.eval_shape(ADAM.init, PARAMS)}, "holds shapes"),
        (lambda: {"step": -1}, "step=-1: expected the number of steps"),
        (lambda: {"step": 2.5}, "step=2.5: expected the number of steps"),
    ],
)
def test_a_state_that_does_not_fit_is_rejected_in_one_line(options, message):
    with pytest.raises(jd.Refused, match=rf"\A.*{message}.*\Z"):
        jd.execute(jd.all_reduce(ADAM), loss_fn).init(PARAMS, **options())


def test_the_states_of_private_clients_are_not_handed_out():
    client = jd.privacy.clipped(optax.sgd(0.1), norm=1.0)
    trainer = jd.execute(jd.federated(client, optax.sgd(1.0), local_steps=2), loss_fn, workers=4)
    with pytest.raises(jd.Refused, match=r"no noise; write trainer.readout\(state\)"):
        trainer.unpack(trainer.init(PARAMS))


@pytest.mark.medium
@pytest.mark.parametrize("name", ["diloco", "zero by leaves"])
def test_a_restore_on_another_number_of_workers_names_a_way_that_works(name, tmp_path):
    def make_trainer(workers, devices):
        options = {"mesh": make_mesh(data=devices), "worker_axis": "data", "workers": workers}
        return jd.execute(ALGORITHMS[name](), loss_fn, **options)

    large = make_trainer(None, 4)
    jd.checkpoint.save(tmp_path, 2, train(large, large.init(PARAMS), 2))
    small = make_trainer(None, 2)
    with pytest.raises(jd.Refused, match=r"4 workers, expected 2: .* workers=4.*jd\.resize"):
        jd.checkpoint.restore(tmp_path, small.abstract_state(PARAMS))

    before = make_trainer(4, 2)
    state = jd.checkpoint.restore(tmp_path, before.abstract_state(PARAMS)).state
    state = train(small, jd.resize(state, before, small).state, 1)
    assert_same(small.readout(state), train_plainly(PARAMS, ADAM.init(PARAMS), 3)[0])
