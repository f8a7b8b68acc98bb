"""The defaults and the optimizers of configs/language_model.py."""

import gc
import weakref
from unittest import mock

import jax
import numpy as np
import optax
import pytest
from stand_ins.small_llama import MODEL, chat, random_params, tokenizer, write_chats
from support.source_tree import ROOT

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.run.config import config_module
from jaxdist.run.experiment import initializer, trainer_of

CONFIG = config_module.load(ROOT / "configs" / "language_model.py")


@pytest.mark.medium
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, ("diloco", "muon", 4, "sign")),
        ({"workers": 1}, ("all_reduce", "muon")),
        ({"from_scratch": False}, ("all_reduce", "adamw")),
        ({"sites": 2, "folder": "shared"}, ("diloco", "muon", 20, None)),
        ({"algorithm": "diloco", "from_scratch": False}, ("diloco", "adamw", 20, None)),
        ({"algorithm": "zero"}, ("sharded_all_reduce", "adamw")),
    ],
)
def test_the_recipe_is_the_default_only_for_pre_training_on_one_site(files, options, expected):
    group = jd.options.DiLoCo
    with (
        mock.patch.object(CONFIG, "make_optimizer", wraps=CONFIG.make_optimizer) as optimizer,
        mock.patch.object(
            group, "make_diloco", autospec=True, side_effect=group.make_diloco
        ) as make,
    ):
        algorithm = CONFIG.experiment(**files | {"from_scratch": True} | options).algorithm
    recipe = (algorithm.name, optimizer.call_args.args[0])
    if make.called:
        diloco = make.call_args.args[0]
        recipe += (diloco.local_steps, diloco.compress)
    assert recipe == expected


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"algorithm": "gossip", "compress": "int4"}, "--compress is for DiLoCo, not gossip"),
        ({"algorithm": "zero", "inner": "muon"}, "--inner adamw"),
        ({"model": "any", "lora": 4, "inner": "muon"}, "does not train LoRA"),
        ({"frozen_bfloat16": True}, "--frozen-bfloat16 is for LoRA"),
        ({"lora_alpha": 4.0}, "--lora-alpha is for LoRA"),
        ({"adapter": "any"}, "needs pretrained weights"),
        ({"model": "any", "adapter": "any", "lora": 4}, "--adapter has its own settings"),
        ({"lora": 4, "frozen_bfloat16": True, "lora_layers": ("q_proj", "v")}, "no layer 'v'"),
        ({"epochs": 2.0, "steps": 8}, "expected one of them"),
        ({"recipe": "fine_tuning"}, "needs --model"),
        (
            {"recipe": "one_bit", "period": 30, "layers": 12, "fragments": 12},
            "write --fragments 10",
        ),
        ({"recipe": "one_bit", "model": "any"}, "--recipe one_bit is for a new model"),
        ({"inner": "adamw", "embedding_rate": 2.0}, "are for Muon"),
        ({"recipe": "one_bit", "inner": "adamw", "embedding_rate": 3.0}, "are for Muon"),
        ({"embedding_rate": -1.0}, "--embedding-rate -1.0: expected a factor"),
        ({"embedding_momentum": 1.0}, "--embedding-momentum 1.0: expected at least 0"),
        ({"epochs": 0.0}, "expected a positive"),
        ({"chat_template": "plain"}, "only for chats"),
        ({"lora_tokens": ("a",)}, "is for LoRA"),
        ({"warmup": 100.0}, "a share of the steps"),
        ({"momentum": 1.0}, "--momentum 1.0: expected at least 0"),
        ({"outer_momentum": -1.0}, "--outer-momentum -1.0: expected at least 0"),
        ({"outer_rate": float("nan")}, "--outer-rate nan: expected a positive"),
        ({"workers": 1, "period": 8}, "--period is for DiLoCo, not all_reduce"),
        ({"algorithm": "gossip", "outer_rate": 1.0}, "--outer-rate is for DiLoCo"),
        ({"algorithm": "zero", "outer_momentum": 0.9}, "--outer-momentum is for DiLoCo"),
        ({"fragments": 4}, "--fragments is for streaming DiLoCo"),
        ({"algorithm": "streaming_diloco", "period": 1}, "write --period 2"),
        ({"algorithm": "streaming_diloco", "delay": 7}, "write --period 8"),
        ({"algorithm": "streaming_diloco", "delay": 4}, "write --period 6"),
        ({"delay": 2}, "--delay is for streaming DiLoCo"),
        ({"merge": "progress"}, "--merge is for streaming DiLoCo"),
        ({"quorum": 1}, "--quorum is for sites"),
        ({"wait_for_restart": False}, "--no-wait-for-restart is for sites"),
    ],
)
def test_options_that_would_be_ignored_or_wrong_are_rejected(options, message):
    with pytest.raises(jd.Refused, match=message):
        CONFIG.experiment(**options)


@pytest.fixture
def files(tmp_path, monkeypatch, standard_promotion):
    """The options for a small model and its data, which are in the working directory."""
    monkeypatch.chdir(tmp_path)
    jd.models.save_pretrained("model", MODEL, random_params(MODEL))
    np.save("tokens.npy", np.arange(2000) % 199)
    return {"model": "model", "tokens": ("tokens.npy",), "context": 8}


@pytest.mark.medium
def test_a_streaming_site_gets_its_options(standard_promotion):
    options = {"route": "exchange", "wait_for_restart": False, "initial_sites": 4, "quorum": 3}
    options |= {"deadline_seconds": 5.0, "min_sites": 2, "key_file": "key", "site": 1, "sites": 5}
    experiment = CONFIG.experiment(
        algorithm="streaming_diloco",
        delay=7,
        merge="progress",
        folder="shared",
        workers=5,
        **options,
    )
    assert experiment.joint == jd.Joint("shared", **options)
    assert experiment.algorithm.outer_step.delay == 7
    params = jax.eval_shape(experiment.task.init, jax.random.key(0))
    assert jax.eval_shape(experiment.algorithm.init, params).local.sent is not None


@pytest.mark.medium
@pytest.mark.parametrize("fsdp", [1, 2])
def test_the_task_keeps_no_weights_that_a_run_trains_and_loads_them_again(files, fsdp):
    experiment = CONFIG.experiment(fsdp=fsdp, workers=1, **files)
    loaded = weakref.ref(experiment.task.init(jax.random.key(0))["token_embedding"])
    gc.collect()
    assert loaded() is None

    trainer = trainer_of(experiment)
    params = trainer.readout(trainer.init(initializer(experiment)))
    jax.tree.map(np.testing.assert_array_equal, params, random_params(MODEL))


@pytest.mark.slow
def test_an_adapter_is_trained_further_in_float32_on_frozen_bfloat16_weights(files):
    draw = np.random.default_rng(0)
    shapes = {"a": (2, 16, 2), "b_alpha_1": (2, 2, 24)}
    matrices = {
        "blocks": {"mlp_up": {n: np.float32(draw.normal(size=x)) for n, x in shapes.items()}}
    }
    jd.models.save_adapter("adapter", MODEL, {"lora": matrices})
    task = CONFIG.experiment(adapter="adapter", frozen_bfloat16=True, **files).task
    params = task.init(jax.random.key(0))
    assert (task.frozen, task.metadata["base_model"]) == (("base",), "model")
    jax.tree.map(np.testing.assert_array_equal, params["lora"], matrices)
    assert {(x.dtype.name, x.ctypes.data % 64) for x in jax.tree.leaves(params["base"])} == {
        ("bfloat16", 0)
    }
    merged = jd.models.lora.merge(jax.tree.map(np.float32, params))
    expected = jax.jit(MODEL.apply)({"params": merged}, task.example)
    np.testing.assert_allclose(jax.jit(task.predict)(params, task.example), expected, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["plan --target v5e:2x2 --fsdp 2", "inspect --lora 2"])
def test_commands_that_need_only_shapes_work_without_the_weights(files, tmp_path, capsys, command):
    (tmp_path / "model" / "model.safetensors").unlink()
    name, *options = f"{command} --model model --tokens tokens.npy --context 8 --workers 2".split()
    assert main.main([name, str(ROOT / "configs/language_model.py"), *options]) == 0, (
        capsys.readouterr().err
    )
    assert "warning" not in capsys.readouterr().err
    assert (
        CONFIG.experiment(from_scratch=True, **files).task.metadata["config"]["hidden_size"] == 16
    )
    with pytest.raises(jd.Refused, match="has no .*safetensors"):
        CONFIG.experiment(**files)
    with pytest.raises(jd.Refused, match="params has only shapes"):
        jd.tasks.text(
            1, model=MODEL, params=jd.models.load_pretrained("model", weights=False).params
        )


@pytest.mark.medium
@pytest.mark.usefixtures("standard_promotion")
def test_muon_orthogonalizes_the_matrix_of_each_layer_and_leaves_the_rest_to_adam():
    shapes = {"query": (2, 12, 2, 4), "attention_out": (2, 2, 4, 12)}
    rng = np.random.default_rng(0)
    grads = {
        "blocks": {name: {"kernel": rng.normal(size=x).astype("f")} for name, x in shapes.items()},
        "head": {"kernel": rng.normal(size=(12, 5)).astype("f")},
    }
    params, optimizer = jax.tree.map(np.zeros_like, grads), CONFIG.make_optimizer("muon", 1.0, 0.9)
    updates = jax.jit(lambda: optimizer.update(grads, optimizer.init(params), params)[0])()
    for name, shape in (("query", (2, 12, 8)), ("attention_out", (2, 8, 12))):
        gradient, update = (
            np.reshape(x["blocks"][name]["kernel"], shape) for x in (grads, updates)
        )
        u, _, vt = np.linalg.svd(np.float64(gradient), full_matrices=False)
        # The update has the singular vectors of the gradient, and Newton-Schulz brings its values near 1.
        values = u.mT @ update @ vt.mT / (-0.2 * np.sqrt(12))
        diagonals = np.diagonal(values, axis1=1, axis2=2)
        np.testing.assert_allclose(values, diagonals[..., None] * np.eye(8), atol=1e-4)
        assert 0.65 < diagonals.min() <= diagonals.max() < 1.25
    sizes = np.asarray(updates["head"]["kernel"]) / -np.sign(grads["head"]["kernel"])
    assert sizes.min() == pytest.approx(sizes.max(), rel=1e-4)


@pytest.mark.slow
def test_check_shows_what_the_model_learns_and_how_often(files, capsys, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    jd.models.save_pretrained("model", MODEL, random_params(MODEL), tokenizer())
    write_chats(tmp_path / "chats", [chat(f"{i}?", "Ahoy") for i in range(40)])
    options = "--model model --file chats --context 32 --epochs 2 --workers 1"
    assert main.main(["check", str(ROOT / "configs/language_model.py"), *options.split()]) == 0
    printed = capsys.readouterr().out
    assert "in 18 steps the model sees the training data 2 times" in printed, "36 rows, 4 in a step"
    assert r"?<|im_end|>\n<|im_start|>assistant\n⟦Ahoy<|im_end|>⟧" in printed


@pytest.mark.medium
def test_the_rate_of_the_recipe_for_lora_is_not_used_for_all_weights(files):
    experiment = CONFIG.experiment(**files, recipe="fine_tuning", lora=0, warmup=0.0)
    assert experiment.schedules["learning_rate"](0) == pytest.approx(5e-5)
    assert experiment.task.read[0] == "fine_tuning: diloco, period 30, adamw, learning rate 5e-05"


@pytest.mark.medium
@pytest.mark.parametrize(
    ("options", "compress"),
    [
        ({"compress": "int8"}, "int8"),
        ({"recipe": "one_bit", "compress": "unbiased_int4"}, "unbiased_int4"),
        ({"recipe": "one_bit", "compress": "none"}, "none"),
        ({"recipe": "one_bit"}, "none"),
    ],
)
def test_data_parallelism_compresses_by_the_flag_and_not_by_the_recipe(files, options, compress):
    with mock.patch.object(jd, "all_reduce", wraps=jd.all_reduce) as all_reduce:
        experiment = CONFIG.experiment(
            **files, from_scratch=True, algorithm="all_reduce", **options
        )
    assert (
        all_reduce.call_args.kwargs["compressor"] is jd.options.DiLoCo(compress=compress).compressor
    )
    assert ("without compression" in experiment.task.read[0]) == (compress == "none")


def test_a_linear_decay_follows_the_warm_up():
    schedule = jd.options.Schedule(warmup=0.2, decay_to=0.2)
    rates = CONFIG.make_linear_schedule(schedule, 1.0, 10)(np.arange(11, dtype=np.float32))
    np.testing.assert_allclose(rates, [0, 0.5, *np.linspace(1, 0.2, 9)], rtol=1e-6)


@pytest.mark.medium
def test_the_options_of_the_embeddings_change_only_what_adam_trains(standard_promotion):
    first = {"blocks": {"up": {"kernel": np.eye(2)[None]}}, "embedding": np.ones((3, 2))}
    second = jax.tree.map(np.negative, first)

    def take_two_steps(*options):
        optimizer = CONFIG.make_optimizer("muon", lambda step: 0.5, 0.9, *options)
        _, state = optimizer.update(first, optimizer.init(first), first)
        updates, _ = optimizer.update(second, state, first)
        return updates["blocks"]["up"]["kernel"], updates["embedding"]

    kernel, embedding = take_two_steps()
    faster_kernel, faster_embedding = take_two_steps(3.0)
    np.testing.assert_array_equal(faster_kernel, kernel)
    np.testing.assert_allclose(faster_embedding, 3 * embedding, rtol=1e-6)
    # Without momentum, Adam's update of a gradient of constant size is the learning rate.
    same_kernel, plain_embedding = take_two_steps(1.0, 0.0)
    np.testing.assert_array_equal(same_kernel, kernel)
    np.testing.assert_allclose(plain_embedding, 0.5, rtol=1e-5)


@pytest.mark.medium
def test_plain_signs_are_averaged_without_a_vote_or_a_residual():
    options = jd.options.DiLoCo(period=1, compress="plain_sign", outer_rate=1.0, outer_momentum=0.0)
    algorithm = options.make_diloco(optax.sgd(1.0))
    trainer = jd.execute(algorithm, lambda w, gradient: (w * gradient).sum(1).mean(), workers=3)
    gradients = np.random.default_rng(0).normal(size=(2, 3, 1, 8)).astype(np.float32)
    state, _ = trainer.steps(trainer.init(np.zeros((1, 8), np.float32)), gradients)
    messages = np.sign(gradients) * np.abs(gradients).mean(-1, keepdims=True, dtype=np.float64)
    np.testing.assert_allclose(trainer.readout(state), -messages.mean(1).sum(0), atol=1e-6)


@pytest.mark.medium
def test_plain_signs_do_not_keep_lowering_a_weight_without_a_gradient():
    options = jd.options.DiLoCo(period=1, compress="plain_sign", outer_rate=1.0, outer_momentum=0.0)
    algorithm = options.make_diloco(optax.sgd(1.0))
    trainer = jd.execute(algorithm, lambda w, gradient: (w * gradient).sum(1).mean(), workers=2)
    steps = 400
    gradients = np.broadcast_to(np.float32([2, 0]), (steps, 2, 1, 2))  # The scale is 1.
    state, _ = trainer.steps(trainer.init(np.zeros((1, 2), np.float32)), gradients)
    ((used, unused),) = trainer.readout(state)
    assert used == -steps
    assert abs(unused) < 3 * steps**0.5  # Fair signs have at most this square root as deviation.
