"""Llama, Mistral, Qwen2 and Qwen3 compute what transformers computes, and go back to it."""

import jax
import numpy as np
import optax
import pytest
from flax.traverse_util import flatten_dict
from stand_ins.small_llama import TEMPLATE, chat, tokenizer, write_chats

import jaxdist as jd
from jaxdist.models.pretrained import layer_tensors, llama

pytestmark = [pytest.mark.interop, pytest.mark.slow]

SIZES = {"vocab_size": 289, "hidden_size": 32, "intermediate_size": 40, "num_hidden_layers": 2}
SIZES |= {"num_attention_heads": 4, "num_key_value_heads": 2, "max_position_embeddings": 128}
SCALING = {"factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0}
SCALING |= {"rope_type": "llama3", "original_max_position_embeddings": 32, "rope_theta": 50.0}
KINDS = {
    "llama3": ("llama", {"rope_parameters": SCALING, "pad_token_id": 5}),
    "biases": ("llama", {"attention_bias": True, "mlp_bias": True, "tie_word_embeddings": True}),
    "mistral": ("mistral", {"sliding_window": None, "head_dim": 12}),
    "qwen2": ("qwen2", {"tie_word_embeddings": True}),
    "qwen3": ("qwen3", {"head_dim": 12, "rms_norm_eps": 1e-2}),
}
SMOL = "HuggingFaceTB/SmolLM2-135M-Instruct"
CHATS = [
    chat("Größe?", "  1. Two\n\n2. ½ 🙂 "),
    [{"role": "system", "content": "Be brief."}, *chat("It was", "the best", "of times?", "Yes.")],
]


@pytest.fixture(scope="module")
def transformers():
    return pytest.importorskip("transformers", reason="needs the extra interop")


def assert_same_logits_and_gradients(theirs, loaded, tokens):
    """Ours in float32 are within 1e-4 of theirs in float64, gradients also relative to their tensor.

    In float32, transformers' own gradients of SmolLM2 are further than that from those in float64.
    """
    import torch

    def loss(params):
        logits = loaded.model.apply({"params": params}, tokens)
        losses = optax.softmax_cross_entropy_with_integer_labels(logits[:, :-1], tokens[:, 1:])
        return losses.mean(), logits

    grads, logits = jax.device_get(jax.jit(jax.grad(loss, has_aux=True))(loaded.params))
    result = theirs.double()(torch.tensor(tokens))
    scores, labels = result.logits[:, :-1].flatten(0, 1), torch.tensor(tokens)[:, 1:].flatten()
    torch.nn.functional.cross_entropy(scores, labels).backward()
    np.testing.assert_allclose(logits, result.logits.detach().numpy(), rtol=0, atol=1e-4)
    tensors = layer_tensors.tensors_of(llama, flatten_dict(grads), {}, np.float32)
    named = {name: tensor.make() for name, tensor in tensors.items()}
    expected = {name: x.grad.numpy() for name, x in theirs.named_parameters()}
    assert named.keys() == expected.keys()
    for name, x in expected.items():
        assert np.abs(named[name] - x).max() <= 1e-4 * min(1, max(1e-3, np.abs(x).max())), name


def assert_same_answer(transformers, folder, loaded):
    """The folder's tokenizer, template and model give the greedy answer of jaxdist."""
    words = transformers.AutoTokenizer.from_pretrained(folder)
    inputs = words.apply_chat_template(
        CHATS[1][:-1], add_generation_prompt=True, return_tensors="pt"
    )
    start = inputs["input_ids"].numpy()
    assert loaded.tokenizer.encode(words.decode(start[0])).ids == start[0].tolist()
    theirs = transformers.AutoModelForCausalLM.from_pretrained(folder)
    expected = theirs.generate(**inputs, max_new_tokens=8, do_sample=False)[
        0, start.shape[1] :
    ].tolist()
    drawn = jd.models.generate(*loaded[:2], start, length=8, key=jax.random.key(0), temperature=0)
    assert np.asarray(drawn)[0, : len(expected)].tolist() == expected


def assert_same_ids(words, ours, folder):
    """Each chat is in a row as `apply_chat_template` tokenizes it; returns the rows."""
    train, test = (write_chats(folder / f"{name}.jsonl", CHATS) for name in ("train", "test"))
    model = jd.models.Llama(vocabulary=len(words))
    task = jd.tasks.text(
        1, model=model, tokenizer=ours, file=train, held_out=test, context=255, cache=folder
    )
    row = {name: x[0, 0] for name, x in task.stream.batch(0).items()}
    for number, messages in enumerate(CHATS, 1):
        ids = row["tokens"][:-1][row["segments"] == number].tolist()
        assert ids == words.apply_chat_template(messages)["input_ids"]
    return row


@pytest.mark.parametrize("name", [*KINDS, pytest.param("smollm2", marks=pytest.mark.optimized)])
@pytest.mark.filterwarnings("ignore:the evaluation leaves out", "ignore:nothing is evaluated")
def test_a_model_has_the_logits_gradients_and_answers_of_transformers(transformers, tmp_path, name):
    if name == "smollm2":
        compare_smollm2(transformers, tmp_path)
    else:
        compare_random_model(transformers, tmp_path, name)


def compare_random_model(transformers, tmp_path, name):
    import torch

    kind, options = KINDS[name]
    torch.manual_seed(0)
    theirs = transformers.AutoModelForCausalLM.from_config(
        transformers.AutoConfig.for_model(kind, **SIZES, **options)
    )
    for path, x in theirs.named_parameters():
        x.data = torch.normal(float("norm" in path), 0.2, x.shape).bfloat16()
    theirs.generation_config.eos_token_id = [7, 288]
    theirs.save_pretrained(tmp_path / "theirs", max_shard_size="20KB")
    assert (tmp_path / "theirs" / "model.safetensors.index.json").exists()
    loaded = jd.models.load_pretrained(tmp_path / "theirs")._replace(tokenizer=tokenizer())
    tokens = np.random.default_rng(0).integers(0, 289, (2, 48))
    tokens[:, 3] = 5
    assert_same_logits_and_gradients(theirs, loaded, tokens)
    loaded.tokenizer.tokenizer_config = (
        {"tokenizer_class": "Qwen2Tokenizer"} if kind == "qwen2" else {}
    )
    jd.models.save_pretrained(tmp_path / "ours", loaded)
    assert transformers.GenerationConfig.from_pretrained(tmp_path / "ours").eos_token_id == [7, 288]
    assert_same_answer(transformers, tmp_path / "ours", loaded)
    assert transformers.AutoConfig.from_pretrained(tmp_path / "ours").model_type == kind


def compare_smollm2(transformers, tmp_path):
    """Downloads 270 MB."""
    loaded, words = (
        jd.models.load_pretrained(SMOL),
        transformers.AutoTokenizer.from_pretrained(SMOL),
    )
    row = assert_same_ids(words, loaded.tokenizer, tmp_path)
    answers = words.decode(row["tokens"][1:][row["weight"] > 0])
    assert answers.lstrip() == "1. Two\n\n2. ½ 🙂 <|im_end|>the best<|im_end|>Yes.<|im_end|>"
    theirs = transformers.AutoModelForCausalLM.from_pretrained(SMOL, dtype="float32")
    assert_same_logits_and_gradients(
        theirs, loaded, np.int64([words.apply_chat_template(CHATS[1])["input_ids"]])
    )
    jd.models.save_pretrained(tmp_path / "ours", loaded)
    assert_same_answer(transformers, tmp_path / "ours", loaded)


@pytest.mark.filterwarnings("ignore:the evaluation leaves out", "ignore:nothing is evaluated")
def test_chats_have_the_ids_and_the_mask_of_transformers(transformers, tmp_path):
    marked = TEMPLATE.replace(
        "' + m.content + '<|im_end|>\n' }}",
        "' }}\n  {%- if m.role == 'assistant' %}{% generation %}{{ m.content | tojson }}{{ eos_token }}"
        "{% endgeneration %}{% else %}\n{{ m.content }}{% endif %}",
    )
    words = transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizer(), chat_template=marked, eos_token="<|im_end|>"
    )
    row = assert_same_ids(words, words, tmp_path)
    masks = words.apply_chat_template(CHATS, return_assistant_tokens_mask=True)["assistant_masks"]
    assert (
        np.flatnonzero(row["weight"]).tolist() == np.flatnonzero(np.concatenate(masks)[1:]).tolist()
    )
