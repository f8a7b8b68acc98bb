"""The text task with the models of other libraries."""

from itertools import pairwise

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx
from stand_ins.small_llama import chat, tokenizer, write_chats

import jaxdist as jd

TABLE = np.float32(np.random.default_rng(0).normal(size=(289, 289)))


def mixed(table, tokens, positions, mask):
    """Logits that depend on the positions and on all tokens that the mask shows."""
    return jnp.float32(mask) @ table[tokens] / jnp.float32(1 + positions[..., None])


class Cached(nnx.Module):
    """Has the signature of the models of tunix, and dropout."""

    def __init__(self, rate=0.0):
        self.table, self.dropout = (
            nnx.Param(jnp.asarray(TABLE)),
            nnx.Dropout(rate, rngs=nnx.Rngs(0)),
        )

    def __call__(self, input_tokens, positions, cache, attention_mask):
        return self.dropout(mixed(self.table[...], input_tokens, positions, attention_mask)), cache


class Linen(nn.Module):
    @nn.compact
    def __call__(self, tokens, position_ids, segment_ids):
        mask = jnp.tril(segment_ids[:, :, None] == segment_ids[:, None])
        return mixed(
            self.param("table", lambda key: jnp.asarray(TABLE)), tokens, position_ids, mask
        )


MODELS = {
    "nnx": lambda: {"model": Cached()},
    "function of a key": lambda: {"model": lambda key: Cached()},
    "linen": lambda: {"model": Linen()},
    "function": lambda: {"model": mixed, "params": jnp.asarray(TABLE)},
    "forward": lambda: {
        "model": Cached(),
        "forward": lambda model, x, mask, positions: model(x, positions, None, mask)[0],
    },
}


@pytest.fixture
def shard(tmp_path):
    np.save(tmp_path / "a.npy", np.random.default_rng(1).integers(0, 6, 400))
    return {"tokens": tmp_path / "a.npy", "context": 12, "end_token": 0, "batch_size": 3}


def loss_in_numpy(rows):
    losses = []
    for row in rows.reshape(-1, 13):
        document = []
        for token, label in pairwise(row):
            document = [token] if token == 0 else [*document, token]
            logits = np.float64(TABLE[document]).mean(0)
            losses.append(np.logaddexp.reduce(logits) - logits[label])
    return np.mean(losses)


@pytest.mark.medium
@pytest.mark.parametrize("name", MODELS)
def test_any_model_gets_the_mask_and_the_positions_of_its_documents(shard, name):
    task = jd.tasks.text(2, **MODELS[name](), **shard)
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), task.loss_fn, workers=2)
    batch = task.stream.batch(0)
    _, metrics = trainer.step(trainer.init(task.init(jax.random.key(0))), batch)
    assert float(metrics["loss"]) == pytest.approx(loss_in_numpy(batch["tokens"]), rel=1e-5)


def test_the_end_token_of_shards_ends_the_generation_of_the_exported_model(shard):
    model = jd.models.Llama(vocabulary=6, layers=1, heads=2, kv_heads=1, width=4, hidden=4)
    task = jd.tasks.text(2, model=model, **{**shard, "end_token": 2})
    assert task.metadata["config"]["eos_token_id"] == 2


def test_a_function_may_have_numpy_parameters(shard):
    params = {"table": np.ones((6, 6), np.float32)}
    task = jd.tasks.text(2, model=lambda params, x: params["table"][x], params=params, **shard)
    assert task.init(jax.random.key(0))["table"].shape == (6, 6)


@pytest.mark.slow
def test_a_run_evaluates_a_module_without_dropout_and_writes_a_sample(shard, tmp_path):
    task = jd.tasks.text(1, model=Cached(rate=0.5), **shard)
    experiment = jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(0.0)), task=task, steps=1, workers=1, writers=()
    )
    outcome = jd.train(experiment, tmp_path / "run", log=lambda line: None)
    (held_out,) = task.evaluations["test"].batches()
    assert outcome.last["test/perplexity"] == pytest.approx(
        np.exp(loss_in_numpy(held_out["tokens"])), rel=1e-4
    )
    sample = (tmp_path / "run" / "samples" / "text.txt").read_text().split()
    assert (len(sample), sample[:6]) == (18, [*map(str, held_out["tokens"][0, :6])])


def test_a_model_without_a_mask_gets_one_chat_in_each_row(tmp_path, shard):
    plain = {"model": lambda table, tokens: table[tokens], "params": jnp.asarray(TABLE)}
    file = write_chats(tmp_path / "a.jsonl", [chat("?", str(i)) for i in range(20)])
    task = jd.tasks.text(1, **plain, file=file, tokenizer=tokenizer(), context=100, cache=tmp_path)
    assert "18 chats in 18 rows" in task.read[0]
    assert "documents attend to each other, because" in jd.tasks.text(1, **plain, **shard).read[-1]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (
            {"model": lambda table, x: table[x].sum(1), "params": jnp.ones((9, 9))},
            r"returns \(3, 9\) for tokens",
        ),
        (
            {"model": lambda table, x, pads: 0, "params": TABLE},
            "calling it failed .*'pads'.*forward=",
        ),
        (
            {"model": lambda key: Cached(), "lora_rank": 2},
            "lora_rank=2 needs a module of Flax Linen",
        ),
        ({"model": Linen(), "context": None}, "write context=1024"),
    ],
)
def test_a_model_that_gives_no_logits_is_rejected(shard, options, message):
    with pytest.raises(jd.Refused, match=message):
        jd.tasks.text(1, **{**shard, **options})
