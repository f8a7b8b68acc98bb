"""Tokens that were added to a tokenizer get rows, are trained, and reach transformers."""

from types import SimpleNamespace

import jax
import numpy as np
import pytest
from flax.core import FrozenDict
from stand_ins.small_llama import END, MODEL, chat, random_params, tokenizer

import jaxdist as jd
from jaxdist.models import lora

GLAD, SAD, ASK = END + 1, END + 2, END + 3
SPARE = MODEL.clone(layers=1, vocabulary=296)
PARAMS = random_params(SPARE)
CHATS = [{"messages": chat(f"<ask>{i}", ("<glad>", "<sad>")[i % 2])} for i in range(10)]


def make_tokenizer():
    words = tokenizer()
    words.add_tokens(["<glad>", "<sad>", "<ask>"])
    return words


def make_task(cache, **options):
    defaults = {"model": SPARE, "params": PARAMS, "file": CHATS, "lora_rank": 2, "context": 32}
    return jd.tasks.text(2, tokenizer=make_tokenizer(), cache=cache, **defaults | options)


def list_rows(task):
    matrices = jax.eval_shape(task.init, jax.random.key(0))["lora"]
    return sorted(lora.rows(matrices).get("token_embedding", ()))


def test_lora_trains_the_added_tokens_that_count_unless_the_model_stops_at_them(tmp_path):
    assert list_rows(make_task(tmp_path)) == [GLAD, SAD]
    base = SPARE.clone(special_tokens=FrozenDict(eos_token_id=0))
    assert list_rows(make_task(tmp_path, model=base)) == [END, GLAD, SAD]
    assert list_rows(make_task(tmp_path, lora_tokens=[])) == []
    texts = [{"text": f"{i} is <sad> today" * 9} for i in range(30)]
    assert list_rows(make_task(tmp_path, file=texts)) == [SAD]
    with pytest.raises(jd.Refused, match="expected tokens of the tokenizer"):
        make_task(tmp_path, lora_tokens=["<mad>"])


def test_a_frozen_token_with_the_embedding_of_another_is_rejected(tmp_path):
    table = PARAMS["token_embedding"].copy()
    table[SAD] = table[-1]
    with pytest.raises(jd.Refused, match=r"equals that of .* lora_tokens=\['<glad>', '<sad>'\]"):
        make_task(tmp_path, params={**PARAMS, "token_embedding": table}, lora_tokens=["<glad>"])


@pytest.mark.parametrize("options", [{"sites": 2}, {"private": True}], ids=["sites", "private"])
def test_sites_and_private_runs_do_not_derive_their_trained_rows(tmp_path, options):
    with pytest.raises(jd.Refused, match=r"do not derive .* lora_tokens=\['<glad>', '<sad>'\]"):
        make_task(tmp_path, **options)
    assert list_rows(make_task(tmp_path, lora_tokens=["<glad>", "<sad>"], **options)) == [GLAD, SAD]


def test_each_trained_row_replaces_its_own_and_gets_its_gradient():
    params = lora.with_tokens({"base": PARAMS, "lora": {}}, [SAD, 3])
    weights = np.arange(296, dtype=np.float32)[:, None]

    def weigh(matrices):
        return (lora.merge({**params, "lora": matrices})["token_embedding"] * weights).sum()

    rows = lora.rows(jax.jit(jax.grad(weigh))(params["lora"]))["token_embedding"]
    assert {token: set(row.tolist()) for token, row in rows.items()} == {3: {3}, SAD: {SAD}}


@pytest.mark.parametrize("vocabulary", [MODEL.vocabulary, ASK + 1])
def test_a_larger_tokenizer_enlarges_the_embeddings(tmp_path, vocabulary):
    model = MODEL.clone(layers=1, tied=False)
    params = random_params(model)
    options = {"model": model.clone(vocabulary=vocabulary), "params": params}
    assert list_rows(make_task(tmp_path, sites=2, **options)) == [GLAD, SAD, ASK]

    task = make_task(tmp_path, lora_rank=0, **options | {"params": lambda: params})
    assert task.metadata["config"]["vocab_size"] == ASK + 1
    for name in lora.EMBEDDINGS:
        expected = [*params[name], *[params[name].mean(0)] * 3]
        np.testing.assert_array_equal(task.init(jax.random.key(0))[name], expected)


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.interop
@pytest.mark.filterwarnings("ignore:PEFT loads this adapter")
@pytest.mark.parametrize("kind", [None, "Qwen2Tokenizer"])
def test_a_qwen2_with_its_own_vocabulary_opens_with_the_same_tokens_and_logits(tmp_path, kind):
    transformers = pytest.importorskip("transformers", reason="needs the extra interop")
    peft = pytest.importorskip("peft", reason="needs the extra interop")
    model = MODEL.clone(layers=1, qkv_bias=True, tied=False)
    base = tmp_path / "base"
    jd.models.save_pretrained(base, model, random_params(model))
    (base / "tokenizer.json").write_text(make_tokenizer().to_str(), "utf-8")
    (base / "chat_template.jinja").write_text(tokenizer().chat_template, "utf-8")
    if kind:
        (base / "tokenizer_config.json").write_text(f'{{"tokenizer_class": "{kind}"}}')
    model, params, words, *_ = jd.models.load_pretrained(base)
    options = {"model": model, "params": params, "tokenizer": words, "base_model": str(base)}
    task = jd.tasks.text(file=CHATS, lora_rank=2, cache=tmp_path, **options)
    start = jax.jit(task.init)(jax.random.key(0))
    draw = np.random.default_rng(0)
    matrices = jax.tree.map(lambda x: np.float32(draw.normal(0, 0.2, x.shape)), start["lora"])
    trained = SimpleNamespace(params={**start, "lora": matrices}, metadata=task.metadata)
    jd.models.save_pretrained(tmp_path / "tuned", trained)
    jd.models.save_adapter(tmp_path / "adapter", trained)

    text = "It was the best.\n\n<sad> In 2024 cafe\u0301<ask>"
    theirs = transformers.AutoTokenizer.from_pretrained(tmp_path / "tuned")
    tokens = theirs(text, return_tensors="pt").input_ids
    assert (tokens[0].tolist(), len(theirs)) == (words.encode(text).ids, ASK + 1)
    expected = jax.jit(task.predict)(trained.params, tokens.int().numpy())
    merged = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "tuned")
    assert merged.config.model_type == ("qwen2" if kind else "llama")
    for tuned in (merged, peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "adapter")):
        np.testing.assert_allclose(tuned(tokens).logits.detach().numpy(), expected, atol=1e-4)
    again = jd.models.load_pretrained(tmp_path / "adapter")
    logits = jax.jit(again.model.apply)({"params": again.params}, tokens.int().numpy())
    np.testing.assert_allclose(logits, expected, atol=1e-4)
