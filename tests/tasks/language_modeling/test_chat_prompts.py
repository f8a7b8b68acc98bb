"""Each answer is trained after the prompt with which it is generated, in a context that holds it."""

import numpy as np
import pytest
from stand_ins.small_llama import END, MODEL, TEMPLATE, chat, tokenizer

import jaxdist as jd
from jaxdist.tasks.language_modeling.chat_records import Chat
from jaxdist.tasks.language_modeling.chat_rendering import ChatTemplate
from jaxdist.tasks.language_modeling.chat_turns import render_passages

# The prompt opens a block of reasoning, and a finished chat has none.
OPENS = (
    "{% for m in messages %}{{ 'Q:' + m.content if m.role == 'user' else "
    "'A:' + m.content.rpartition('</think>')[2] + '.' }}{% endfor %}"
    "{{ 'A:<think>\n' if add_generation_prompt }}"
)
# Only the last answer has a block, which may be empty.
THINKS_LAST = (
    "{% for m in messages %}{% if m.role == 'user' %}Q:{{ m.content }}{% else %}A:"
    "{{ '<think>' + m.reasoning | default('') + '</think>' if loop.last }}{{ m.content }}.{% endif %}"
    "{% endfor %}{% if add_generation_prompt %}A:{{ '<think></think>' if is_brief }}{% endif %}"
)
# Only an unanswered question has the system message.
MOVES_SYSTEM = (
    "{% for m in messages if m.role != 'system' %}{% if m.role == 'user' %}"
    "[{{ messages[0].content if loop.last and messages[0].role == 'system' }}{{ m.content }}]"
    "{% else %}{{ m.content }}.{% endif %}{% endfor %}"
)
SYSTEM = {"role": "system", "content": "Be."}
REASONED = [*chat("1"), {"role": "assistant", "content": "a", "reasoning": "hm"}]


def show(template, messages, **variables):
    """The passages, with brackets around what counts."""
    texts = []
    for text, spans in render_passages(
        ChatTemplate(template, {}, []), Chat(messages, variables), ()
    ):
        for begin, end in reversed(spans):
            text = f"{text[:begin]}⟦{text[begin:end]}⟧{text[end:]}"
        texts.append(text)
    return texts


def test_an_answer_follows_the_block_that_its_prompt_opens():
    empty = "A:<think>\n\n</think>\n\n"
    assert show(OPENS, chat(*"1a2b")) == [f"Q:1{empty}⟦a.⟧", f"Q:1A:a.Q:2{empty}⟦b.⟧"]
    for messages in (REASONED, chat("1", "<think>hm</think> a")):
        assert show(OPENS, messages) == ["Q:1A:<think>\n⟦hm\n</think>\n\na.⟧"]


def test_reasoning_in_an_answer_is_kept_if_the_prompt_opens_no_block():
    template = OPENS.replace("A:<think>\n", "A:")
    assert show(template, chat("1", "<think>hm</think>a")) == ["Q:1A:⟦<think>\nhm\n</think>\n\na.⟧"]


def test_an_empty_block_counts_only_if_the_data_have_it():
    assert show(THINKS_LAST, REASONED + chat("2", "b")) == [
        "Q:1A:⟦<think>hm</think>a.⟧",
        "Q:1A:a.Q:2A:<think></think>⟦b.⟧",
    ]
    assert "⟦<think></think>a" in show(TEMPLATE, chat("1", "<think></think>a"))[0]


@pytest.mark.parametrize("turns", [2, 12])
def test_every_answer_gets_the_system_message_that_its_prompt_has(turns):
    expected = ["[1]a." * earlier + "[Be.1]⟦a.⟧" for earlier in range(turns)]
    assert show(MOVES_SYSTEM, [SYSTEM, *chat("1", "a") * turns]) == expected


def test_a_long_chat_is_one_text_if_the_template_only_appends():
    (text,) = show(TEMPLATE, chat("1", "a") * 12)
    assert text == show(TEMPLATE, chat("1", "a"))[0] * 12


def test_an_answer_that_cannot_follow_its_prompt_is_rejected():
    with pytest.raises(jd.Refused, match="A:<plan>', but writes it .* chat_template='plain'"):
        show(OPENS.replace("<think>\n", "<plan>"), chat("1", "a"))
    with pytest.raises(jd.Refused, match='"enable_thinking": true'):
        show(THINKS_LAST, REASONED, is_brief=True)


def make_task(cache, chats, template=TEMPLATE, **options):
    return jd.tasks.text(
        2,
        model=MODEL.clone(context=1024),
        tokenizer=tokenizer(template),
        file=[{"messages": messages} for messages in chats],
        default_context=64,
        cache=cache,
        **options,
    )


def test_the_passages_of_a_chat_stay_on_one_side_and_in_one_private_record(tmp_path):
    template = THINKS_LAST.replace(".{% endif %}", "<|im_end|>{% endif %}")
    chats = [chat(f"{i}?", "a", "!", "b") for i in range(20)]
    task = make_task(tmp_path, chats, template, context=90)
    assert "18 chats in" in task.read[0]
    (held_out,) = task.evaluations["test"].batches()
    assert np.sum(held_out["tokens"][:, 1:][held_out["weight"] > 0] == END) == 4

    stream = make_task(tmp_path, chats, template, context=90, private=True).stream
    rows = stream.read(np.concatenate(stream.order.shards), None)
    assert ((rows["tokens"][:, 1:] == END) & (rows["weight"] > 0)).sum(1).tolist() == [2] * 20
    assert rows["segments"].max(1).tolist() == [3] * 20, "two passages and the padding"
    with pytest.raises(jd.Refused, match="20 chats .* would lose their ends"):
        make_task(
            tmp_path, [chat(f"{i}?", "a" * 9, "!", "b") for i in range(20)], template, private=True
        )


LONG = [chat(f"{i}?", "!" * (200 if i % 10 else 5)) for i in range(200)]


def test_the_context_holds_the_chats_and_gives_the_data_of_that_declared_context(tmp_path):
    task = make_task(tmp_path, LONG)
    assert task.metadata["context"] == task.stream.batch(0)["weight"].shape[-1] == 256
    assert "context=256 follows from the lengths of the chats" in task.read
    assert task.data_digest() == make_task(tmp_path, LONG, context=256).data_digest()
    assert make_task(tmp_path, LONG[::10]).metadata["context"] == 64


def test_the_context_follows_neither_a_rare_chat_nor_one_beyond_the_model(tmp_path):
    with pytest.warns(jd.ResultWarning, match="context=256 is too short for some chats: 1 lose"):
        make_task(tmp_path, [*LONG, chat("?", "!" * 900)])
    with pytest.warns(jd.ResultWarning, match="context=1024 is too short for some chats: 2 lose"):
        make_task(tmp_path, [chat(x, "!" * 2000) for x in "ab"])


@pytest.mark.parametrize("options", [{"sites": 2}, {"private": True}], ids=["sites", "private"])
def test_sites_and_private_runs_do_not_derive_their_context(tmp_path, options):
    with pytest.raises(jd.Refused, match=r"180 chats .* default context of 64 .*--context"):
        make_task(tmp_path, LONG, **options)
    assert make_task(tmp_path, LONG, context=256, **options).metadata["context"] == 256
