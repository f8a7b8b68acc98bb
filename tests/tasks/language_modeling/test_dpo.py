"""Preference data: their forms, the loss of DPO, and its reference in runs."""

import json
from pathlib import Path

import jax
import numpy as np
import optax
import pytest
import runs
from flax.traverse_util import flatten_dict
from jax.sharding import Mesh
from stand_ins.small_llama import MODEL, TEMPLATE, chat, random_params, tokenizer
from support.source_tree import ROOT

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.models.lora import REFERENCE
from jaxdist.models.pretrained import layer_tensors, llama

SMALL = MODEL.clone(layers=1)
PARAMS = random_params(SMALL)
PAIRS = [
    {"prompt": f"{i}?", "chosen": "Ahoy" + "!" * (i % 3), "rejected": "No" + "." * (i % 5)}
    for i in range(20)
]
QUESTION, GOOD, BAD = *chat("Who?", "good"), {"role": "assistant", "content": "bad"}
HISTORY = chat("Hi", "Ho")
FORMS = {
    "texts": {"prompt": "Who?", "chosen": "good", "rejected": "bad"},
    "question": {"question": "Who?", "chosen": "good", "rejected": "bad", "system": ""},
    "messages": {"prompt": [QUESTION], "chosen": [GOOD], "rejected": [BAD]},
    "whole chats": {"chosen": [QUESTION, GOOD], "rejected": [QUESTION, BAD]},
    "JSON texts": {"chosen": json.dumps([QUESTION, GOOD]), "rejected": json.dumps([QUESTION, BAD])},
    "repeated prompt": {
        "prompt": [QUESTION],
        "chosen": [QUESTION, GOOD],
        "rejected": [QUESTION, BAD],
    },
    "ShareGPT": {
        "conversations": [{"from": "human", "value": "Who?"}],
        "chosen": {"from": "gpt", "value": "good"},
        "rejected": {"from": "gpt", "value": "bad"},
    },
    "OpenAI": {
        "input": {"messages": [QUESTION]},
        "preferred_output": [GOOD],
        "non_preferred_output": [BAD],
    },
    "transcript as the prompt": {
        "prompt": "Human: Who?\n\nAssistant:",
        "chosen": " good",
        "rejected": " bad",
    },
    "history": {
        "prompt": "Who?",
        "chosen": [*HISTORY, QUESTION, GOOD],
        "rejected": [*HISTORY, QUESTION, BAD],
    },
    "transcripts with a history": {
        name: f"\n\nHuman: Hi\n\nAssistant: Ho\n\nHuman: Who?\n\nAssistant: {answer}"
        for name, answer in (("chosen", "good"), ("rejected", "bad"))
    },
}


def make_task(cache, records=PAIRS, workers=1, **options):
    defaults = {"model": SMALL, "params": PARAMS, "tokenizer": tokenizer(), "batch_size": 4}
    return jd.tasks.text(workers, file=records, cache=cache, **defaults | options)


def show(cache, record, **options):
    """The first example as text, without the remarks on the padding."""
    task = make_task(cache, [record] * 2, private=True, batch_size=1, **options)
    text = task.preview(task.stream.read(np.arange(1), None))
    return [side.partition(" (and ")[0] for side in text.split("\nrejected: ")]


def render(messages):
    return "".join(f"<|im_start|>{x['role']}\n{x['content']}<|im_end|>\n" for x in messages)


@pytest.mark.parametrize("form", FORMS)
def test_every_form_gives_two_rows_in_which_only_the_last_answers_count(tmp_path, form):
    prompt = render([*HISTORY * ("history" in form), QUESTION]) + "<|im_start|>assistant\n"
    expected = [f"chosen: {prompt}⟦good<|im_end|>⟧", f"{prompt}⟦bad<|im_end|>⟧"]
    assert show(tmp_path, FORMS[form]) == expected


def test_two_texts_without_a_prompt_are_learned_only_as_they_are(tmp_path):
    record = {"chosen": "The sky is blue", "rejected": "The sky is black"}
    with pytest.raises(jd.Refused, match="no \"prompt\".* chat_template='concatenated'"):
        show(tmp_path, record)
    shown = show(tmp_path, record, chat_template="concatenated")
    assert shown == ["chosen: The sky is⟦ blue<|im_end|>⟧", "The sky is⟦ black<|im_end|>⟧"]


def test_a_file_that_has_chats_too_is_read_as_pairs_only_on_request(tmp_path):
    record = {"messages": [QUESTION, GOOD], "chosen": "good", "rejected": "bad"}
    expected = show(tmp_path, FORMS["texts"])
    assert show(tmp_path, record) == [expected[0].removeprefix("chosen: ")]
    assert "write dpo=True" in " ".join(
        make_task(tmp_path, [record] * 2, private=True, batch_size=1).read
    )
    for options in ({"dpo": True}, {"beta": 0.2}):
        assert show(tmp_path, record, **options) == expected
    named = {"q": "Who?", "a": "good", "b": "bad"}
    assert show(tmp_path, named, dpo=True, column=[*"qab"]) == expected


def test_what_cannot_be_learned_is_rejected_or_counted(tmp_path):
    for words, options in {
        "record 21 .* is no pair for DPO": {"records": [*PAIRS, {"prompt": "?", "chosen": "a"}]},
        "record 1 .* is no pair for DPO": {"records": [{"messages": HISTORY}], "dpo": True},
        'has no "prompt"': {"records": [{"query": "?", "chosen": [GOOD], "rejected": [BAD]}]},
        "beta=0: expected a positive number": {"beta": 0},
        "DPO needs .* a tokenizer": {"tokenizer": None, "dpo": True},
        "20 pairs .* would lose their ends": {"default_context": 20, "workers": 2, "sites": 2},
    }.items():
        with pytest.raises(jd.Refused, match=words):
            make_task(tmp_path, **options)
    with pytest.warns(
        jd.ResultWarning, match="1 pairs are left out, because their answers are equal"
    ):
        task = make_task(tmp_path, [*PAIRS, {"prompt": "?", "chosen": "a", "rejected": "a"}])
    assert "18 pairs in 36 rows of 64 tokens, and 2 held-out pairs" in task.read[1]
    assert task.meaning != make_task(tmp_path, beta=0.2).meaning, "sites compare beta"


def move(params, names):
    """Adds noise to some subtrees, as a training would."""
    draw = np.random.default_rng(1)

    def add_noise(x):
        return np.float32(x + draw.normal(0, 0.05, x.shape))

    return {**params, **{name: jax.tree.map(add_noise, params[name]) for name in names}}


def compute_margins(model, reference, batch, beta):
    """The margins of the rewards, from the whole logits of two plain models."""

    def sum_log_probabilities(params):
        tokens = batch["tokens"].reshape(-1, batch["tokens"].shape[-1])
        logits = SMALL.apply({"params": params}, tokens[:, :-1])
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:])
        return -(losses * batch["counts"].reshape(losses.shape).astype(np.float32)).sum(-1)

    chosen, rejected = (
        (sum_log_probabilities(model) - sum_log_probabilities(reference)).reshape(-1, 2).T
    )
    return beta * (chosen - rejected)


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.parametrize("layout", ["workers", "global"])
def test_a_step_in_parts_follows_the_mean_over_all_pairs(tmp_path, layout):
    workers = 2 if layout == "workers" else None
    task = make_task(tmp_path, workers=workers, beta=0.3, batch_size=4 if workers else 8)
    params = move(task.init(jax.random.key(0)), PARAMS)
    batch = task.stream.batch(0)

    def compute_loss(model):
        margins = compute_margins(model, PARAMS, batch, 0.3)
        return -jax.nn.log_sigmoid(margins).mean(), margins

    model = {name: params[name] for name in PARAMS}
    (loss, margins), grads = jax.device_get(
        jax.jit(jax.value_and_grad(compute_loss, has_aux=True))(model)
    )

    algorithm = jd.all_reduce(optax.sgd(1.0))
    options = {"frozen": task.frozen, "accumulate": 2}
    if workers:
        mesh = Mesh(np.array(jax.devices()[:4]).reshape(2, 2), ("worker", "fsdp"))
        options |= {"mesh": mesh, "workers": 2, "sharding": jd.models.gpt_sharding(fsdp=2)}
    with jax.set_mesh(
        jax.make_mesh((2,), ("data",), devices=jax.devices()[:2]) if not workers else None
    ):
        trainer = jd.execute(algorithm, task.loss_fn, **options)
        state, metrics = trainer.step(trainer.init(params), batch)
        result = jax.device_get(trainer.readout(state))
    assert float(metrics["loss"]) == pytest.approx(float(loss), rel=1e-4)
    assert float(metrics["reward_margin"]) == pytest.approx(np.mean(margins), rel=1e-4)
    assert float(metrics["reward_accuracy"]) == np.mean(margins > 0)
    expected = {**jax.tree.map(np.subtract, model, grads), REFERENCE: PARAMS}
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-5), result, expected)


def test_the_reference_of_lora_is_the_adapter_at_the_start(tmp_path):
    fresh = make_task(tmp_path, lora_rank=2)
    shapes = jax.eval_shape(fresh.init, jax.random.key(0))
    assert (shapes[REFERENCE], fresh.frozen) == (shapes["lora"], ("base", REFERENCE))

    zeros = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), shapes)
    trained = move({**zeros, "base": PARAMS}, ["lora"])
    start = make_task(tmp_path, params=trained).init(jax.random.key(0))
    jax.tree.map(np.testing.assert_array_equal, start[REFERENCE], trained["lora"])


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.interop
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("rank", [0, 2])
def test_the_loss_and_the_gradient_equal_those_of_trl(tmp_path, rank):
    trl = pytest.importorskip("trl", reason="needs the extra interop")
    import datasets
    import peft
    import transformers

    # TRL also counts the line break after the closing token.
    words = tokenizer(TEMPLATE.replace("<|im_end|>\n", "<|im_end|>"))
    words.special_tokens_map = {"eos_token": "<|im_end|>", "pad_token": "<|endoftext|>"}
    records = [
        {"prompt": chat(x["prompt"]), **{k: chat("", x[k])[1:] for k in ("chosen", "rejected")}}
        for x in PAIRS[:4]
    ]
    task = make_task(tmp_path, records, tokenizer=words, lora_rank=rank, beta=0.3, private=True)
    params = move(jax.jit(task.init)(jax.random.key(0)), ["lora"] if rank else PARAMS)
    (loss, metrics), grads = jax.jit(jax.value_and_grad(task.loss_fn, has_aux=True))(
        params, task.stream.read(np.arange(4), None), None
    )

    load = transformers.AutoModelForCausalLM.from_pretrained
    jd.models.save_pretrained(tmp_path / "base", SMALL, PARAMS, words)
    if rank:
        jd.models.save_adapter(tmp_path / "model", SMALL, params)
        model = peft.PeftModel.from_pretrained(
            load(tmp_path / "base"), tmp_path / "model", is_trainable=True
        )
        _, expected = jd.models.pretrained.peft.stored_form(SMALL, grads["lora"], None)
    else:
        jd.models.save_pretrained(tmp_path / "model", SMALL, params)
        model = load(tmp_path / "model")
        flat = flatten_dict({name: grads[name] for name in PARAMS})
        tensors = layer_tensors.tensors_of(llama, flat, {}, np.float32)
        expected = {name: tensor.make() for name, tensor in tensors.items()}
    trainer = trl.DPOTrainer(
        model,
        ref_model=load(tmp_path / "base"),
        args=trl.DPOConfig(tmp_path / "trl", beta=0.3, use_cpu=True, bf16=False, report_to=[]),
        train_dataset=datasets.Dataset.from_list(records),
        processing_class=transformers.AutoTokenizer.from_pretrained(tmp_path / "base"),
    )
    their_loss = trainer.compute_loss(
        model.train(), trainer.data_collator([*trainer.train_dataset])
    )
    their_loss.backward()

    assert float(loss) == pytest.approx(their_loss.item(), rel=1e-5)
    assert abs(float(metrics["reward_margin"])) > 0.01
    theirs = {
        name.replace(".default", ""): x.grad.numpy()
        for name, x in model.named_parameters()
        if x.grad is not None
    }
    assert theirs.keys() == expected.keys()
    for name, x in theirs.items():
        assert np.abs(expected[name] - x).max() <= 1e-4 * np.abs(x).max(), name


@pytest.fixture
def train(tmp_path, monkeypatch, standard_promotion):
    """Runs the config on the small model in a folder of its own, and returns the exit status."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    jd.models.save_pretrained("base", SMALL, PARAMS, tokenizer())
    Path("pairs.jsonl").write_text("\n".join(map(json.dumps, PAIRS)))
    common = f"train {ROOT}/configs/language_model.py --model base --file pairs.jsonl"
    return lambda flags: main.main(f"{common} --learning-rate 0.01 {flags}".split())


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:changed after step 10")
def test_the_reference_is_the_start_of_the_run_also_after_another_run_and_a_resume(train, capsys):
    assert train("--column prompt chosen --steps 4 --workdir first") == 0
    flags = "--algorithm diloco --period 10 --init-from first --workdir second"
    assert train(f"{flags} --steps 10") == 0
    assert train(f"{flags} --steps 10 --beta 0.5") == 2
    assert "--beta" in capsys.readouterr().err
    assert train(f"{flags} --steps 20 --resume force") == 0

    first, second = jd.load_model("first").params, jd.load_model("second").params
    jax.tree.map(np.testing.assert_array_equal, second[REFERENCE], first)
    last = runs.lines(Path("second"))[-1]
    assert (last["step"], last["test/reward_accuracy"]) == (20, 1)
    assert min(last["test/reward_margin"], last["reward_margin"]) > 0.1
    assert main.main(["export", "second", "--to", "tuned", "--transformers"]) == 0
    del second[REFERENCE]
    jax.tree.map(np.testing.assert_array_equal, jd.models.load_pretrained("tuned").params, second)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*global_norm:DeprecationWarning")
def test_a_private_run_protects_a_pair(train):
    assert train("--lora 2 --steps 4 --epsilon 3 --ledger none --context 64 --workdir run") == 0
    assert "one pair, and there are 20" in jd.load_model("run").privacy
