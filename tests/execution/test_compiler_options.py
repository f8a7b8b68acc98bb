"""Which options reach the compiler of a step. CPUs stand in for GPUs, whose options they accept."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from trajectories import mesh_of

import jaxdist as jd
from jaxdist.execution import compiler_options, program

SCHEDULER = "xla_gpu_enable_latency_hiding_scheduler"
PIPELINE_NAMES = ("xla_gpu_pipeline_all_gather", "xla_gpu_enable_pipelined_all_gather")
LIMIT = "xla_gpu_experimental_parallel_collective_overlap_limit"
THRESHOLD = "xla_gpu_all_gather_combine_threshold_bytes"
PARAMS = {"w": np.ones(3, np.float32), "b": np.ones(3, np.float32)}
BATCH = np.arange(6, dtype=np.float32).reshape(2, 3)


@pytest.fixture
def on_gpus(monkeypatch):
    monkeypatch.setattr(compiler_options, "get_platform", lambda mesh: "gpu")


def make_trainer(**options):
    def loss_fn(params, x, key):
        return jnp.sum((params["w"] * x + params["b"]) ** 2), {}

    options = {"mesh": mesh_of(2), **options}
    return jd.execute(jd.all_reduce(optax.sgd(0.01)), loss_fn, workers=2, **options)


def choose(devices=2, **fields):
    return compiler_options.choose_options(jd.Execution(**fields), mesh_of(devices))


def dump_to(folder):
    """An option whose effect a test can see."""
    return {"xla_dump_to": str(folder), "xla_dump_hlo_module_re": "stepped|unknown"}


@pytest.mark.parametrize("platform", ["cpu", "tpu"])
def test_only_gpus_have_defaults(monkeypatch, platform):
    monkeypatch.setattr(compiler_options, "get_platform", lambda mesh: platform)
    assert choose(overlap=True) == {}
    assert choose(compiler_options={SCHEDULER: True}) == {SCHEDULER: True}


def test_the_installed_compiler_knows_one_name_of_each_default(on_gpus):
    options = choose()
    for spellings in compiler_options.GPU_DEFAULTS:
        assert len(options.keys() & spellings) == 1


@pytest.mark.parametrize(
    ("axis", "overlap", "expected"),
    [("examples", False, True), ("fsdp", False, False), ("fsdp", True, True)],
)
def test_sharded_parameters_have_one_collective_in_flight_unless_asked(
    on_gpus, axis, overlap, expected
):
    mesh = jd.make_mesh((2, 4), ("worker", axis))
    options = compiler_options.choose_options(jd.Execution(overlap=overlap), mesh)
    assert (LIMIT in options) == expected


@pytest.mark.parametrize(
    ("overlap", "layout", "expected"),
    [
        (False, jax.P(), set()),
        (True, jax.P(), {SCHEDULER, LIMIT}),
        (True, jax.P("data"), {SCHEDULER}),
    ],
)
def test_plain_data_parallelism_has_the_options_of_jit_unless_asked(
    on_gpus, overlap, layout, expected
):
    options = {"mesh": jd.make_mesh((8,), ("data",)), "sharding": layout, "overlap": overlap}
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), lambda w, x: w @ x, **options)
    trainer.abstract_state(np.ones(8, np.float32))
    spec = trainer.spec
    chosen = compiler_options.choose_options(spec.execution, trainer.inner_mesh, spec.axes)
    assert chosen.keys() & {SCHEDULER, LIMIT} == expected


def test_a_default_that_the_compiler_rejects_drops_out(on_gpus, monkeypatch):
    defaults = (
        {"xla_gpu_gone": True},
        {"xla_gpu_newer": True, SCHEDULER: True},
        {THRESHOLD: "many"},
    )
    monkeypatch.setattr(compiler_options, "GPU_DEFAULTS", defaults)
    assert choose().keys() == {SCHEDULER, LIMIT}


def test_one_gpu_reproducible_steps_and_the_level_o0_have_no_defaults(on_gpus):
    assert choose(devices=1) == {}
    assert choose(reproducible=True) == {}
    level = jax.config.values["jax_optimization_level"]
    jax.config.update("jax_optimization_level", "O0")
    try:
        assert choose() == {}
    finally:
        jax.config.update("jax_optimization_level", level)


def test_the_options_of_the_user_replace_defaults(on_gpus):
    assert choose(compiler_options={SCHEDULER: False}) == {**choose(), SCHEDULER: False}
    assert choose().keys() - choose(compiler_options={SCHEDULER: None}) == {SCHEDULER}


@pytest.mark.parametrize("in_file", [False, True])
@pytest.mark.parametrize("name", PIPELINE_NAMES)
def test_a_flag_of_the_user_wins_under_either_name(on_gpus, monkeypatch, tmp_path, name, in_file):
    defaults = choose()
    flags = f"--{name}=false\n--{SCHEDULER}"
    if in_file:
        (tmp_path / "flags").write_text(flags)
        flags = str(tmp_path / "flags")
    monkeypatch.setenv("XLA_FLAGS", flags)
    assert choose().keys() == defaults.keys() - {SCHEDULER, *PIPELINE_NAMES}


def test_defaults_are_chosen_alike_under_a_mesh_of_the_user(on_gpus):
    defaults = choose()
    compiler_options._try_option.cache_clear()
    with jax.set_mesh(jax.make_mesh((8,), ("data",))):
        assert choose() == defaults


@pytest.mark.parametrize(
    "options",
    [{}, {"frozen": "b"}, {"mesh": None, "spread_examples": True}],
    ids=["plain", "frozen", "spread"],
)
@pytest.mark.parametrize("entry", ["step", "steps", "lower"])
def test_options_reach_the_compiler_from_every_entry(tmp_path, entry, options):
    trainer = make_trainer(compiler_options=dump_to(tmp_path), **options)
    state = trainer.init(PARAMS)
    assert not [*tmp_path.iterdir()]
    if entry == "step":
        trainer.step(state, BATCH)
    elif entry == "steps":
        trainer.steps(state, BATCH[None])
    else:
        trainer.lower(PARAMS, BATCH).compile()
    assert any("after_optimizations" in file.name for file in tmp_path.iterdir())


def test_the_step_of_a_fingerprint_has_no_options(tmp_path):
    trainer = make_trainer(compiler_options=dump_to(tmp_path))
    program.build(trainer.spec, trainer.mesh, tuned=False).step(trainer.init(PARAMS), BATCH)
    assert not [*tmp_path.iterdir()]


NESTINGS = {
    "jit": lambda step, state: jax.jit(step)(state, BATCH),
    "jit of constants": lambda step, state: jax.jit(lambda: step(state, BATCH))(),
    "scan": lambda step, state: jax.lax.scan(step, state, BATCH[None]),
}


@pytest.mark.parametrize("method", ["step", "compiled"])
@pytest.mark.parametrize("nesting", NESTINGS)
def test_a_step_with_options_runs_inside_another_trace(on_gpus, nesting, method):
    trainer = make_trainer(compiler_options={SCHEDULER: False})
    step = getattr(trainer, method)
    jax.make_jaxpr(step)(trainer.init(PARAMS), BATCH)
    jax.eval_shape(step, trainer.init(PARAMS), BATCH)

    nested, _ = NESTINGS[nesting](step, trainer.init(PARAMS))
    direct, _ = step(trainer.init(PARAMS), BATCH)
    np.testing.assert_allclose(nested.shared.params["w"], direct.shared.params["w"], rtol=1e-6)


def test_a_step_with_options_is_still_a_jitted_function(on_gpus):
    trainer = make_trainer()
    state = trainer.init(PARAMS)
    batch = trainer.put_batch(BATCH)
    assert jax.export.export(trainer.compiled)(state, batch).nr_devices == 2
    assert trainer.compiled.eval_shape(state, batch)[1]["loss"].shape == ()

    new_state, _ = trainer.compiled(state, batch)
    assert state.shared.params["w"].is_deleted()
    trainer.compiled(new_state, batch)
    assert trainer.compiled._cache_size() == 1


@pytest.mark.parametrize("options", ["--xla_dump_to=x", {"--xla_dump_to": "x"}, {1: 2}])
def test_options_that_are_no_dict_of_names_are_rejected(options):
    with pytest.raises(jd.Refused, match="expected a dict from names without dashes"):
        make_trainer(compiler_options=options)


def test_a_value_of_the_wrong_type_is_rejected():
    trainer = make_trainer(compiler_options={"xla_gpu_enable_triton_gemm": "false"})
    with pytest.raises(jd.Refused, match="'false' is not a valid bool value; write"):
        trainer.step(trainer.init(PARAMS), BATCH)


def test_an_unknown_option_is_rejected_only_when_a_step_needs_it():
    trainer = make_trainer(compiler_options={"xla_tpu_enable_async_collective_fusion": True})
    state = trainer.init(PARAMS)
    trainer.readout(state)
    with pytest.raises(
        jd.Refused, match=r"'xla_tpu_enable_async_collective_fusion'.* for cpu does not"
    ):
        trainer.step(state, BATCH)
