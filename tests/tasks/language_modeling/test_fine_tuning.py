"""Fine-tuning on a text: its perplexity before and after, and the way back into a file."""

from types import SimpleNamespace

import jax
import numpy as np
import optax
import pytest
import runs
from flax.core import FrozenDict
from stand_ins.small_gpt import TEXT, tokenizer

import jaxdist as jd

MODEL = jd.models.GPT(vocabulary=287, context=48, layers=1, heads=1, width=8)


@pytest.fixture(scope="module")
def params():
    tokens = np.zeros((1, 1), np.int32)
    return jax.jit(MODEL.init)(jax.random.key(3), tokens)["params"]


@pytest.fixture
def task_of(tmp_path, params):
    """Makes a task from a text, with windows of 16 tokens."""
    (tmp_path / "novel.txt").write_text(TEXT * 60)
    return lambda **options: jd.tasks.text(
        2,
        model=MODEL,
        params=params,
        tokenizer=tokenizer(),
        file=tmp_path / "novel.txt",
        context=16,
        cache=tmp_path,
        **options,
    )


def perplexity_of(params, windows):
    tokens = np.asarray(windows, np.int32)
    logits = np.float64(MODEL.apply({"params": params}, tokens[:, :-1]))
    probabilities = np.exp(logits) / np.exp(logits).sum(-1, keepdims=True)
    right = np.take_along_axis(probabilities, tokens[:, 1:, None], -1)
    return np.exp(-np.log(right).mean())


@pytest.mark.slow
def test_the_perplexity_is_reported_before_and_after_fine_tuning(task_of, params):
    task = task_of(test_windows=5)
    evaluation = task.evaluations["test"]
    (batch,) = evaluation.batches()
    assert batch["tokens"].shape == (5, 17)
    after = jax.tree.map(lambda x: 1.5 * x, params)
    sums = jax.device_get(jax.jit(evaluation.measure)(after, batch, None))
    assert evaluation.compute(sums) == {
        "perplexity": pytest.approx(perplexity_of(after, batch["tokens"]), rel=1e-4),
        "perplexity_before": pytest.approx(perplexity_of(params, batch["tokens"]), rel=1e-4),
    }


@pytest.mark.slow
def test_a_sample_continues_the_held_out_text(task_of, params):
    written = task_of().samples(params, jax.random.key(0))["text"]
    start = tokenizer().decode(task_of().example[0, :24].tolist())
    assert written.startswith(start[:20])
    assert start in TEXT * 2


def test_a_model_that_was_tuned_is_written_as_it_was_read(task_of, params, tmp_path):
    trained = SimpleNamespace(params=params, metadata=task_of().metadata)
    jd.models.save_pretrained(tmp_path / "tuned", trained)
    loaded = jd.models.load_pretrained(tmp_path / "tuned")
    end = tokenizer().token_to_id("<|endoftext|>")
    assert loaded.model.special_tokens == {"bos_token_id": end, "eos_token_id": end}
    assert loaded.model.clone(special_tokens=MODEL.special_tokens) == MODEL
    jax.tree.map(np.testing.assert_array_equal, loaded.params, params)
    assert loaded.tokenizer.to_str() == tokenizer().to_str()
    with pytest.raises(jd.Refused, match="has trained no pretrained GPT-2"):
        jd.models.save_pretrained(tmp_path, SimpleNamespace(params=params, metadata={}))


def test_incompatible_settings_are_rejected(tmp_path, task_of):
    with pytest.raises(jd.Refused, match="a token for every token of the tokenizer; .*=287"):
        jd.tasks.text(2, tokenizer=tokenizer(), file=tmp_path / "novel.txt")
    with pytest.raises(jd.Refused, match="the model is a MLP: expected a jd.models.GPT"):
        jd.tasks.text(2, model=jd.models.MLP())
    with pytest.raises(jd.Refused, match="file=None"):
        jd.tasks.text(2, model=MODEL, tokenizer=tokenizer())
    tokens = MODEL.clone(special_tokens=FrozenDict(eos_token_id=0))
    with pytest.raises(jd.Refused, match="has learned 287 tokens, and would get bytes"):
        jd.tasks.text(2, model=tokens, params={}, file=tmp_path / "novel.txt")
    with pytest.raises(jd.Refused, match="test_windows=0"):
        task_of(test_windows=0)
    with pytest.raises(jd.Refused, match="context=99: expected at most 48"):
        jd.tasks.text(2, model=MODEL, context=99)


@pytest.mark.slow
def test_a_run_with_lora_trains_small_matrices_alone(task_of, params, tmp_path, standard_promotion):
    experiment = jd.Experiment(
        algorithm=jd.all_reduce(optax.adam(0.05)),
        task=task_of(lora_rank=2, batch_size=4, test_windows=8),
        steps=30,
        workers=2,
    )
    jd.train(experiment, tmp_path / "run", log=lambda line: None)
    trained = jd.load_model(tmp_path / "run")
    jax.tree.map(np.testing.assert_array_equal, trained.params["base"], params)
    line = runs.lines(tmp_path / "run")[-1]
    assert line["test/perplexity"] < 0.95 * line["test/perplexity_before"]
    small = sum(x.size for x in jax.tree.leaves(trained.params["lora"]))
    assert line["bytes_sent"] <= 30 * 2 * 4 * small, "a ring sends at most two copies"
    jd.models.save_pretrained(tmp_path / "tuned", trained)
    loaded = jd.models.load_pretrained(tmp_path / "tuned")
    start = experiment.task.example
    logits = jax.jit(MODEL.apply)({"params": loaded.params}, start)
    np.testing.assert_allclose(logits, trained.predict(start), rtol=1e-3, atol=1e-4)
