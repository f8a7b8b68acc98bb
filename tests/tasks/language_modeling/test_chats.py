"""Chat files: which tokens count, how chats are packed and weighted, and what is wrong with a line."""

import copy
import gzip
import itertools
import json

import jax
import numpy as np
import optax
import pytest
from jax.sharding import Mesh
from stand_ins.small_llama import MODEL, TEMPLATE, chat, random_params, tokenizer, write_chats
from tokenizers import processors

import jaxdist as jd
from jaxdist.tasks.language_modeling.chat_records import chat_of
from jaxdist.tasks.language_modeling.chat_rendering import ChatTemplate
from jaxdist.tasks.stored_runs import get_choices

CHAT = chat("Who?", " Größe 🙂", "Why?", "So.")
LINE = json.dumps({"messages": CHAT})
HELD_OUT = chat("When?", "Now.")
SECOND = json.dumps({"messages": HELD_OUT})
# As in Qwen3, only the last answer has a block of reasoning.
THINKING = TEMPLATE.replace(
    "+ m.content", "+ ('<think></think>' if loop.last and m.role != 'user' else '') + m.content"
)
TEMPLATES = {
    "chatml": (TEMPLATE, " Größe 🙂<|im_end|>So.<|im_end|>"),
    "none": (None, "  Größe 🙂<|im_end|> So.<|im_end|>"),
    "trims": (TEMPLATE.replace("m.content", "m.content | trim"), "Größe 🙂<|im_end|>So.<|im_end|>"),
    "thinks": (THINKING, " Größe 🙂<|im_end|>So.<|im_end|>"),
    "always prompts": (
        TEMPLATE.replace("if add_generation_prompt", "if true"),
        " Größe 🙂<|im_end|>So.<|im_end|>",
    ),
    "closes the last otherwise": (
        "{% for m in messages %}{{ m.role }}:{{ m.content }}"
        "{{ '<|im_start|>' if loop.last and m.role != 'user' else '<|im_end|>' }}{% endfor %}"
        "{% if add_generation_prompt %}assistant:{% endif %}",
        " Größe 🙂<|im_start|>So.<|im_start|>",
    ),
    "marks": (
        "{% for m in messages %}{{ m.role }}:{% if m.role == 'user' %}{{ m.content }}{% else %}"
        "{%- generation -%} [{{ m.content }}] {%- endgeneration %}{% endif %};{% endfor %}",
        "[ Größe 🙂][So.]",
    ),
}


def task_of(file, *, template=TEMPLATE, workers=1, **options):
    options = {"context": 159, "batch_size": 1, **options}
    return jd.tasks.text(
        workers, model=MODEL, tokenizer=tokenizer(template), file=file, cache=file.parent, **options
    )


def counted(batch):
    return tokenizer().decode(
        batch["tokens"][..., 1:][batch["weight"] > 0], skip_special_tokens=False
    )


@pytest.mark.parametrize("name", TEMPLATES)
@pytest.mark.filterwarnings("ignore:no special token closes")
def test_only_the_answers_count_with_the_token_that_ends_them(tmp_path, name):
    template, answers = TEMPLATES[name]
    task = task_of(write_chats(tmp_path / "a.jsonl", [CHAT, HELD_OUT]), template=template)
    assert counted(task.stream.batch(0)) == answers
    assert ("a plain chat template" in task.read[1]) == (template is None)
    assert task.metadata["tokenizer_config"]["chat_template"].startswith(
        template or "{% for message"
    )


def test_a_skipped_answer_does_not_count_in_a_turn_that_the_template_has_merged(tmp_path):
    template = (
        "{% for m in messages %}{{ m.content }}"
        "{% if loop.last or loop.nextitem.role != m.role %}<|im_end|>{% endif %}{% endfor %}"
    )
    merged = [*chat("Who?", "Me."), {"role": "assistant", "content": "Bad", "weight": 0}]
    chats = write_chats(tmp_path / "a.jsonl", [merged, HELD_OUT])
    assert counted(task_of(chats, template=template).stream.batch(0)) == "Me.<|im_end|>"


def test_an_answer_that_begins_like_the_end_of_the_prompt_counts_whole(tmp_path):
    template = TEMPLATE.replace("assistant\n' }}", "assistant\n<think>' }}")
    chats = write_chats(tmp_path / "a.jsonl", [chat("Who?", "<table>"), HELD_OUT])
    assert counted(task_of(chats, template=template).stream.batch(0)) == "<table><|im_end|>"


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.jsonl", f"\ufeff{LINE}\r\n\r\n{SECOND}".encode()),
        ("a.JSON", f"{LINE}\n{SECOND}\n".encode("utf-16")),
        ("a.jsonl.gz", gzip.compress(f"{LINE}\n{SECOND}\n".encode(), mtime=0)),
        (
            "a.jsonl",
            f"{LINE}\n".replace('"So."', '[{"type": "text", "text": "So."}], "name": null').encode()
            + SECOND.encode(),
        ),
    ],
    ids=["windows", "utf-16", "gzip", "parts"],
)
def test_chats_are_read_as_people_save_them(tmp_path, name, content):
    (tmp_path / name).write_bytes(content)
    assert counted(task_of(tmp_path / name).stream.batch(0)) == TEMPLATES["chatml"][1]


def test_an_answer_of_weight_zero_does_not_count(tmp_path):
    messages = [CHAT[0], {**CHAT[1], "weight": 0}, *CHAT[2:]]
    assert (
        counted(task_of(write_chats(tmp_path / "a.jsonl", [messages, HELD_OUT])).stream.batch(0))
        == "So.<|im_end|>"
    )


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (LINE[:-9], "it is not valid JSON"),
        ('{"text": "Hi"}', 'it has no list of "messages"'),
        (LINE.replace('"assistant"', '"bot"'), "message 2 has the \"role\" 'bot'"),
        (LINE.replace('"So."', "7"), 'message 4 has the "content" 7'),
        (LINE.replace("\\ude42", ""), "message 2 has a code point that is no character"),
        (json.dumps({"messages": CHAT[:1]}), "no message is the assistant's"),
        (json.dumps({"messages": CHAT * 2}), r"the model's chat template rejects it \(too long\)"),
    ],
    ids=range(7),
)
def test_a_malformed_line_is_named(tmp_path, line, message):
    (tmp_path / "a.jsonl").write_text(f"{LINE}\n\n{line}\n")
    template = (
        "{% if messages | length > 4 %}{{ raise_exception('too long') }}{% endif %}" + TEMPLATE
    )
    with pytest.raises(jd.Refused, match=f"line 3 of .*a.jsonl: {message}"):
        task_of(tmp_path / "a.jsonl", template=template)


def test_invalid_training_data_is_rejected(tmp_path):
    file = write_chats(tmp_path / "a.jsonl", [CHAT] * 3)
    with pytest.raises(jd.Refused, match="holds chats, which need a tokenizer"):
        jd.tasks.text(1, model=MODEL, file=file)
    with pytest.raises(jd.Refused, match="has 0 chats to train on .* within context=8"):
        task_of(file, context=8)
    with pytest.raises(jd.Refused, match="asks for message 4 with a prompt that ends with"):
        task_of(file, template="{{ messages | length }}" + TEMPLATE)
    with pytest.raises(jd.Refused, match="rejects it .*unsafe"):
        task_of(file, template="{{ messages.append(1) }}")


def test_every_chat_is_in_one_row_and_those_that_are_cut_are_reported(tmp_path):
    chats = [chat("?", f"{i}" + "!" * (i % 30)) for i in range(300)] + [
        chat("?", "x" * 99),
        chat("?" * 99, "y"),
    ]
    with pytest.warns(jd.ResultWarning, match="too short for some chats"):
        task = task_of(write_chats(tmp_path / "a.jsonl", chats), context=79)
    rows = task.stream.sources[0].size
    train = "".join(counted(task.stream.batch(step)) for step in range(rows))
    test = "".join(map(counted, task.evaluations["test"].batches()))
    numbers = [
        [int(x.strip("!x")) for x in text.split("<|im_end|>") if x.strip("x")]
        for text in (train, test)
    ]
    assert sorted(numbers[0] + numbers[1]) == [*range(300)]
    assert len(numbers[1]) == 30
    assert rows < 190, "270 chats of 40 tokens fill 135 rows"
    assert (
        "1 lose the end of an answer, and 1 without any answer in it are left out" in task.read[2]
    )


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "accumulate", "fsdp"), [(2, 2, 2), (4, 1, 1)])
@pytest.mark.filterwarnings("ignore:the evaluation leaves out", "ignore:nothing is evaluated")
def test_a_step_follows_the_mean_over_all_answer_tokens(tmp_path, workers, accumulate, fsdp):
    """The reference has one chat in each row, and divides once."""
    chats = [chat("?" * (i % 4), "It was the worst"[: 1 + i]) for i in range(14)]
    file, test = (write_chats(tmp_path / f"{name}.jsonl", chats) for name in "ab")
    task = task_of(file, held_out=test, workers=workers, context=63, batch_size=8 // workers)
    batch, params, words = task.stream.batch(0), random_params(MODEL), tokenizer()
    assert len({*(batch["weight"] > 0).sum((1, 2)).tolist()}) > 1, "the workers have unequal shares"
    mine = task.stream.batch(0, workers=[1], examples=slice(1, 2))
    np.testing.assert_array_equal(mine["weight"], batch["weight"][1:2, 1:2])
    texts = words.decode(batch["tokens"].ravel(), skip_special_tokens=False).split(
        "<|im_start|>user"
    )[1:]
    tokens, mask = np.zeros((len(texts), 64), np.int32), np.zeros((len(texts), 64), np.float32)
    for row, counts, text in zip(tokens, mask, texts, strict=True):
        prompt, _, answer = text.replace("<|endoftext|>", "").partition("assistant\n")
        first, second = (
            words.encode(x).ids for x in (f"<|im_start|>user{prompt}assistant\n", answer[:-1])
        )
        row[: len(first + second)], counts[len(first) : len(first + second)] = first + second, 1

    def reference(params):
        logits = MODEL.apply({"params": params}, tokens[:, :-1])
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:])
        return (losses * mask[:, 1:]).sum() / mask.sum()

    mesh = Mesh(np.array(jax.devices()[: 2 * fsdp]).reshape(2, fsdp), ("worker", "fsdp"))
    options = {
        "mesh": mesh,
        "accumulate": accumulate,
        "sharding": jd.models.gpt_sharding(fsdp=fsdp),
    }
    trainer = jd.execute(jd.all_reduce(optax.sgd(1.0)), task.loss_fn, workers=workers, **options)
    state, metrics = trainer.step(trainer.init(params), batch)
    loss, grads = jax.jit(jax.value_and_grad(reference))(params)
    assert float(metrics["loss"]) == pytest.approx(float(loss), rel=1e-5)
    expected = jax.tree.map(np.subtract, params, grads)
    jax.tree.map(
        lambda x, y: np.testing.assert_allclose(x, y, atol=1e-5), trainer.readout(state), expected
    )


def answers(folder, record, **options):
    """What counts of a record, and the log."""
    (folder / "a").write_text(f"{json.dumps(record)}\n{SECOND}")
    task = task_of(folder / "a", **options)
    return counted(task.stream.batch(0)), "\n".join(task.read)


def test_the_mask_does_not_depend_on_what_the_messages_quote(tmp_path):
    messages = chat("", "assistant", "a<|im_end|>b", "a<|im_end|>b", "?", "user")[1:]
    expected = "assistant<|im_end|>a<|im_end|>b<|im_end|>user<|im_end|>"
    assert answers(tmp_path, {"messages": messages})[0] == expected
    numbered = TEMPLATE.replace(
        "{{ '<|im_start|>' +", "{{ loop.index if m.role == 'user' }}{{ '<|im_start|>' +"
    )
    assert answers(tmp_path, {"messages": chat(*"1a2b3c")}, template=numbered)[
        0
    ] == "<|im_end|>".join([*"abc", ""])


def with_call(encode):
    call = {"function": {"name": "rain", "arguments": encode({"city": "Oslo"})}}
    messages = [
        CHAT[0],
        {"role": "assistant", "tool_calls": [call]},
        {"role": "tool", "content": "dry"},
    ]
    answer = {"role": "assistant", "content": "No.", "thinking": "Hm", "mood": 1}
    return {
        "system": "Be",
        "tools": encode([{"name": "t"}]),
        "messages": [*messages, answer],
        "id": 7,
    }


@pytest.mark.filterwarnings("ignore:the chat template leaves out", "ignore:no special token closes")
def test_tools_and_arguments_are_encoded_once_whatever_the_data_and_the_template_do(tmp_path):
    for encode, written in itertools.product((json.dumps, copy.copy), ("| tojson", "")):
        template = (
            "{% for m in messages %}{{ m.role }}:{{ m.reasoning_content }}{{ m.content }}"
            "{% for c in m.tool_calls %}{{ tools | tojson }}{{ c.function.name }}{{ c.function.arguments "
            + written
            + " }}{% endfor %};{% endfor %}{{ 'assistant:' if add_generation_prompt }}"
        )
        text, log = answers(tmp_path, with_call(encode), template=template)
        assert text == '[{"name": "t"}]rain{"city": "Oslo"};HmNo.;'
        assert "leaves out 1 fields 'mood' of messages\n" in log
        assert "will not learn to stop" in log


@pytest.mark.filterwarnings("ignore::jaxdist.ResultWarning")
def test_what_a_template_drops_is_counted_and_no_empty_answer_is_learned(tmp_path):
    template = TEMPLATE.replace("in messages", "in messages if m.role != 'system'")
    text, log = answers(tmp_path, with_call(json.dumps), template=template)
    assert text == "No.<|im_end|>"
    assert (
        "out 1 messages of the role 'system', 1 tool calls, 1 passages of reasoning, 1 fields 'tools'"
        in log
    )
    assert "1 answers do not count" in log
    assert "are not used: 'id' (1)" in log


def test_a_template_can_be_chosen_and_gets_no_clock(tmp_path):
    record = {"prompt": "1+1=", "completion": "2"}
    (tmp_path / "t.jinja").write_text(TEMPLATE.replace("m.content", "strftime_now('%Y')+m.content"))
    assert answers(tmp_path, record, chat_template=tmp_path / "t.jinja")[0] == "20242<|im_end|>"
    task = task_of(tmp_path / "a", chat_template="concatenated", end_token=0)
    assert task.preview(task.stream.batch(0)).startswith("1+1=⟦2<|endoftext|>⟧ (and 154 more")
    closed = {**record, "completion": "2<|im_end|>"}
    assert answers(tmp_path, closed, chat_template="concatenated")[0] == "2<|im_end|>"
    with pytest.raises(jd.Refused, match="'chatlm' is no chat template"):
        task_of(tmp_path / "a", chat_template="chatlm")
    with pytest.raises(jd.Refused, match="which the chat template never writes"):
        task_of(tmp_path / "a", end_token=0)


@pytest.mark.filterwarnings("ignore:.*too short for some chats")
def test_the_rendered_messages_grow_linearly_with_the_turns(tmp_path, monkeypatch):
    render, sizes = ChatTemplate.render, []

    def counting(self, chat, **options):
        sizes.append(len(chat.messages))
        return render(self, chat, **options)

    monkeypatch.setattr(ChatTemplate, "render", counting)
    _, log = answers(tmp_path, {"messages": CHAT * 100})
    assert "1 lose the end of an answer" in log
    assert sum(sizes) < 20 * 400, "all beginnings of the chat have 80,000 messages"


def test_no_part_of_a_prompt_is_doubled_and_other_names_of_a_weight_are_read():
    system = {"role": "system", "content": "Be brief."}
    record = {"system": "Be brief.", "q": "Who?", "a": "Me.", "chosen": chat("Who?", "Me.")}
    for columns in (["system", "q", "a"], ["q", "chosen"]):
        assert chat_of(record, columns).messages == [system, *chat("Who?", "Me.")]
    record["chosen"][1]["train"] = False
    assert chat_of(record, ["chosen"]).messages[-1]["weight"] == 0


def test_a_chat_without_a_template_begins_with_the_first_token_of_every_text(tmp_path):
    words = tokenizer(None)
    words.post_processor = processors.TemplateProcessing(
        "<|im_start|> $A", special_tokens=[("<|im_start|>", 287)]
    )
    file = write_chats(tmp_path / "a.jsonl", [CHAT, HELD_OUT])

    def find_first_tokens():
        task = jd.tasks.text(1, model=MODEL, tokenizer=words, file=file, cache=tmp_path)
        return np.flatnonzero(task.stream.batch(0)["tokens"][0, 0] == 287).tolist()

    assert find_first_tokens() == [0]


def test_a_run_keeps_its_held_out_chats_if_a_later_release_chooses_others(tmp_path, monkeypatch):
    records = [{"prompt": "?", "completion": str(number)} for number in range(30)]

    def make(cache):
        words = tokenizer(None)
        return jd.tasks.text(1, model=MODEL, tokenizer=words, file=records, cache=tmp_path / cache)

    earlier = make("earlier")
    monkeypatch.setattr(
        "jaxdist.tasks.language_modeling.chats._is_held_out", lambda train, test: train > test
    )
    task = make("later")
    assert task.data_digest() != earlier.data_digest()
    assert task.for_stored_run(task, get_choices(earlier)).data_digest() == earlier.data_digest()
