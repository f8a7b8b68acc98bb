"""Unusable records are listed or skipped, and answers that are marked as bad are never learned."""

import ast
import json
import re

import pytest
from stand_ins.small_llama import MODEL, chat, tokenizer, write_chats

import jaxdist as jd

GOOD_LINES = [json.dumps({"text": f"Document {number}."}) for number in range(50)]
BAD_LINES = ['{"text": null}', '{"text":', '{"text": "cut', "7", "x" * 200_000, '{"text": [1]}']


def learn_answers(records, cache, **options):
    task = jd.tasks.text(
        1, model=MODEL, tokenizer=tokenizer(), file=records, cache=cache, batch_size=20, **options
    )
    batch = task.stream.batch(0)
    answers = tokenizer().decode(
        batch["tokens"][..., 1:][batch["weight"] > 0], skip_special_tokens=False
    )
    return set(answers.replace("<|im_end|>", " ").split())


@pytest.mark.parametrize("has_tokenizer", [False, True])
def test_the_option_that_the_error_names_skips_exactly_the_bad_records(has_tokenizer, tmp_path):
    lines = list(GOOD_LINES)
    for number, line in enumerate(BAD_LINES):
        lines.insert(3 * number, line)
    (tmp_path / "bad.jsonl").write_text("\n".join([*lines, '{"te']))
    (tmp_path / "good.jsonl").write_text("\n".join(GOOD_LINES))

    def load(name, **options):
        words = tokenizer() if has_tokenizer else None
        return jd.data.text.load(
            tmp_path / name, context=8, tokenizer=words, cache=tmp_path, **options
        ).train.tolist()

    for _ in ("fresh", "cached"):
        with pytest.warns(jd.ResultWarning, match="7 bad records are skipped: line 1 of"):
            assert load("bad.jsonl", skip_bad_records=7) == load("good.jsonl")
    for allowed in (0, 6):
        with pytest.raises(jd.Refused, match="and 2 more.* write skip_bad_records=7$") as error:
            load("bad.jsonl", skip_bad_records=allowed)
        assert re.findall(r"line (\d+) of", str(error.value)) == ["1", "4", "7", "10", "13"]


def test_skipping_is_no_fix_if_no_record_is_usable():
    for allowed in (0, 5000):
        with pytest.raises(jd.Refused, match="write column=") as error:
            jd.data.text.load([{"body": "a"}] * 2000, context=8, skip_bad_records=allowed)
        assert "skip" not in str(error.value)
    with pytest.raises(jd.Refused, match="expected the most records to skip"):
        jd.data.text.load([{"text": "a"}], context=8, skip_bad_records=True)


@pytest.mark.filterwarnings("ignore:the chat template leaves out")
@pytest.mark.parametrize(
    "bad",
    [
        {"prompt": "?", "completion": "bad", "label": False},
        {"messages": chat("?", "bad"), "kto_tag": False},
        {"messages": chat("?", "bad"), "weight": 0},
        {
            "messages": [
                *chat("?"),
                {"role": "assistant", "content": "bad", "training": False},
                *chat("?", "good"),
            ]
        },
    ],
)
def test_an_answer_that_is_marked_as_bad_is_not_learned(bad, tmp_path):
    records = [bad, *({"prompt": str(i), "completion": "good", "label": True} for i in range(5))]
    with pytest.warns(jd.ResultWarning, match="1 answers that are marked as bad are left out"):
        assert learn_answers(records, tmp_path) == {"good"}


def test_a_label_that_may_be_a_class_gets_a_warning(tmp_path):
    records = [{"prompt": str(i), "completion": "negative", "label": 0} for i in range(5)]
    with pytest.warns(jd.ResultWarning, match='5 chats with the "label" 0'):
        assert learn_answers(records, tmp_path) == {"negative"}


PREFERENCES = {
    "texts": lambda x: {"prompt": x, "chosen": "good", "rejected": "bad"},
    "whole chats": lambda x: {"prompt": x, "chosen": chat(x, "good"), "rejected": chat(x, "bad")},
    "after a history": lambda x: {
        "conversations": chat(x, "earlier", x),
        "chosen": {"from": "gpt", "value": "good"},
        "rejected": {"from": "gpt", "value": "bad"},
    },
}


@pytest.mark.parametrize("layout", PREFERENCES)
def test_preference_data_are_named_and_the_advice_learns_the_better_answers(layout, tmp_path):
    records = [PREFERENCES[layout](str(i)) for i in range(5)]
    with pytest.raises(jd.Refused, match="it is preference data") as error:
        learn_answers(records, tmp_path, column="rejected")
    (advice,) = re.findall(r"column=(.*) \(read as", str(error.value))
    assert learn_answers(records, tmp_path, column=ast.literal_eval(advice)) == {"good"}


def test_a_file_whose_only_chat_is_held_out_is_named(tmp_path):
    files = [write_chats(tmp_path / f"{name}.jsonl", [chat("?", name)]) for name in "abc"]
    with pytest.warns(jd.ResultWarning, match=r"no chat of \S*b.jsonl is trained on"):
        assert learn_answers(files, tmp_path) == {"a", "c"}


def test_bad_chats_are_skipped_even_if_the_first_record_is_one(tmp_path):
    records = [{"id": 1}, {"messages": chat("?")}, *({"messages": chat(x, "good")} for x in "abc")]
    with pytest.raises(jd.Refused, match="record 1 of .*record 2 of .*skip_bad_records=2"):
        learn_answers(records, tmp_path)
    with pytest.warns(jd.ResultWarning, match="2 bad records are skipped"):
        assert learn_answers(records, tmp_path, skip_bad_records=2) == {"good"}
