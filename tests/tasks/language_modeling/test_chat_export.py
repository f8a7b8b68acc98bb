"""A base model becomes a chat model that stops, and the files of its folder are used or named."""

import json
from types import SimpleNamespace

import jax
import numpy as np
import optax
import pytest
from flax.core import FrozenDict
from stand_ins.small_llama import END, MODEL, chat, random_params, tokenizer
from tokenizers import pre_tokenizers

import jaxdist as jd

CHATS = [{"messages": chat(f"{i}?", "Ahoy")} for i in range(10)]
ENDS = FrozenDict(eos_token_id=0)
BASE = MODEL.clone(layers=1, special_tokens=ENDS, generation_config=ENDS)
PARAMS = random_params(BASE)


def task_of(loaded, cache, **options):
    options |= dict(zip(("model", "params", "tokenizer"), loaded, strict=False))
    return jd.tasks.text(1, file=CHATS, context=32, cache=cache, **options)


@pytest.mark.slow
@pytest.mark.interop
@pytest.mark.usefixtures("standard_promotion")
@pytest.mark.parametrize("tied", [True, False])
def test_transformers_stops_at_a_closing_token_that_lora_has_learned(tmp_path, tied):
    transformers = pytest.importorskip("transformers", reason="needs the extra interop")
    peft = pytest.importorskip("peft", reason="needs the extra interop")
    model = BASE.clone(tied=tied)
    params = random_params(model)
    table = params["token_embedding" if tied else "output_embedding"]
    table *= 3 / np.linalg.norm(table, axis=1, keepdims=True)
    table[END - 1 :] = table[1:4] = 0  # as reserved tokens, which greedy decoding would prefer
    jd.models.save_pretrained(tmp_path / "base", model, params, tokenizer(None))
    options = {"lora_rank": 8, "chat_template": "chatml", "base_model": str(tmp_path / "base")}
    task = task_of(jd.models.load_pretrained(tmp_path / "base"), tmp_path, **options)
    trainer = jd.execute(
        jd.all_reduce(optax.adam(0.02)), task.loss_fn, workers=1, frozen=task.frozen
    )
    state = trainer.init(jax.jit(task.init)(jax.random.key(0)))
    for step in range(100):
        state, _ = trainer.step(state, task.stream.batch(step))
    trained = SimpleNamespace(params=jax.device_get(trainer.readout(state)), metadata=task.metadata)
    jd.models.save_pretrained(tmp_path / "tuned", trained)
    adapter = tmp_path / "adapter"
    with pytest.warns(jd.ResultWarning, match="vLLM and llama.cpp cannot.* --transformers"):
        jd.models.save_adapter(adapter, trained)

    words = transformers.AutoTokenizer.from_pretrained(tmp_path / "tuned")
    inputs = words.apply_chat_template(chat("3?"), add_generation_prompt=True, return_tensors="pt")
    ids, adapted = inputs["input_ids"], peft.AutoPeftModelForCausalLM.from_pretrained(adapter)
    adapted.generation_config = transformers.GenerationConfig.from_pretrained(adapter)
    expected = jax.jit(task.predict)(trained.params, ids.int().numpy())
    for tuned in (transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "tuned"), adapted):
        np.testing.assert_allclose(tuned(ids).logits.detach().numpy(), expected, atol=1e-4)
        written = tuned.generate(**inputs, max_new_tokens=20)[0, ids.shape[1] :]
        assert words.decode(written) == "Ahoy<|im_end|>"
    ours, merged = (jd.models.load_pretrained(x) for x in (adapter, tmp_path / "tuned"))
    jax.tree.map(np.testing.assert_array_equal, ours.params, merged.params)
    assert ours.model.generation_config == merged.model.generation_config


@pytest.mark.medium
def test_the_files_of_a_folder_reach_the_export_or_are_named(tmp_path):
    words, base, tuned = tokenizer(), tmp_path / "base", tmp_path / "tuned"
    words.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=True)
    jd.models.save_pretrained(
        base, BASE.clone(vocabulary=290), random_params(BASE.clone(vocabulary=290))
    )
    for name, text in {
        "tokenizer.json": words.to_str(pretty=True),
        "tokenizer_config.json": json.dumps({"tokenizer_class": "GPT2Tokenizer"}),
        "added_tokens.json": json.dumps({"<new>": 289}),
        "chat_template.jinja": words.chat_template,
        "additional_chat_templates/tool_use.jinja": "{{ tools }}",
        "custom_generate/generate.py": "",
    }.items():
        (base / name).parent.mkdir(exist_ok=True)
        (base / name).write_text(text, "utf-8")
    with pytest.warns(UserWarning, match="neither uses nor exports .*generate.py"):
        loaded = jd.models.load_pretrained(base)
    task = task_of(loaded, tmp_path)
    assert task.read[-1].endswith("from tokenizer.json; the training follows transformers")
    jd.models.save_pretrained(tuned, SimpleNamespace(params=loaded.params, metadata=task.metadata))
    assert (tuned / "tokenizer.json").read_bytes() == (base / "tokenizer.json").read_bytes()
    again = jd.models.load_pretrained(tuned).tokenizer
    assert again.chat_template == {"default": words.chat_template, "tool_use": "{{ tools }}"}
    assert again.token_to_id("<new>") == 289

    loaded.tokenizer.add_tokens(["<mine>"])
    with (
        pytest.warns(UserWarning, match="still has custom_generate"),
        pytest.warns(UserWarning, match="removed .*added_tokens.json, .*tool_use.jinja"),
    ):
        jd.models.save_pretrained(base, loaded)
    assert not [*base.rglob("*.jinja")]
    assert "<mine>" in (base / "tokenizer.json").read_text("utf-8")
