"""Reads preference data, and recognizes the answers that a data set marks as bad."""

import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxdist.errors import Refused
from jaxdist.tasks.language_modeling.chat_records import (
    Chat,
    Message,
    chat_of,
    count_common,
    holds_messages,
    is_list,
    list_objects,
)

# The field of the better answer, and that of the worse one.
PAIRS = {
    "chosen": "rejected",
    "chosen_response": "rejected_response",
    "preferred_output": "non_preferred_output",
}
PROMPT_FIELDS = (
    ("prompt",),
    ("question",),
    ("instruction", "input"),
    ("input",),
    ("messages",),
    ("conversations",),
)
ANSWERING = "assistant", "gpt"
# A turn of a chat that is one text, as in Anthropic's HH-RLHF.
TRANSCRIPT = re.compile(r"(?:\A\s*|\n\n)(Human|Assistant):")
# An answer is bad if one of these fields is false or 0.
RECORD_MARKS = "kto_tag", "weight"
MESSAGE_MARKS = "label", "train", "training", "loss"


class Pair(NamedTuple):
    """Two chats that differ in their last answers, which alone count.

    Attributes:
      chosen: the better one.
      rejected: the worse one.
      columns: the fields that were read.
    """

    chosen: Chat
    rejected: Chat
    columns: tuple[str, ...]


def find_answers(record: Any) -> tuple[str, ...]:
    """The fields of the better and the worse answer; empty if the record lacks one."""
    fields = record if isinstance(record, Mapping) else {}
    return next((x for x in PAIRS.items() if all(fields.get(name) is not None for name in x)), ())


def read_pair(record: Mapping[str, Any], named: Sequence[str], *, joins_texts: bool) -> Pair:
    """The pair of a record.

    Args:
      record: its fields.
      named: those that the user has named, if any. The last two have the answers.
      joins_texts: whether the chat template only concatenates the messages.

    >>> pair = read_pair({"prompt": "2+2?", "chosen": "4", "rejected": "5"}, (), joins_texts=False)
    >>> [message["content"] for message in pair.rejected.messages]
    ['2+2?', '5']
    """
    answers = tuple(named[-2:]) or find_answers(record)
    if len(answers) < 2 or any(record.get(name) is None for name in answers):
        raise Refused(
            'it is no pair for DPO, such as {"prompt": "2+2?", "chosen": "4", "rejected": "5"}; for fields '
            "of other names, write column=['PROMPT', 'BETTER', 'WORSE']"
        )
    candidates = [named[:-2]] if named else PROMPT_FIELDS
    prompts = next((x for x in candidates if x and record.get(x[0]) is not None), ())
    if named[:-2] and not prompts:
        raise Refused(f'it has no "{named[0]}"; fill it in, or remove the record')

    fields = {**record}
    if isinstance(fields.get("input"), Mapping):  # OpenAI keeps the messages and the tools there.
        fields |= {**fields["input"], "input": fields["input"].get("messages")}
    fields |= {
        x: list_objects(fields, x) for x in (*prompts, *answers) if holds_messages(fields.get(x))
    }
    columns = (*prompts, *answers)
    prompt: Any = fields[prompts[0]] if prompts else ""
    are_texts = all(isinstance(x, str) for x in (prompt, *map(fields.get, answers)))
    if are_texts and not joins_texts and all(_is_transcript(prompt, fields[x]) for x in answers):
        fields |= {name: _parse_transcript(prompt + fields[name]) for name in answers}
        prompts = ()
    elif are_texts and not prompts and joins_texts:
        fields |= zip(answers, _split_texts([fields[name] for name in answers]), strict=True)
    elif _has_own_prompt(fields[answers[0]], prompt):
        prompts, columns = (), answers
    elif not prompts:
        raise Refused(
            "it has no \"prompt\" for its answers; write column=['PROMPT', 'chosen', 'rejected'] with "
            "dpo=True, or chat_template='concatenated' to learn two whole texts as they are"
        )
    elif prompts[0] != "prompt" and is_list(prompt) and _ends_with_answer(prompt):
        fields[prompts[0]] = prompt[:-1]  # The file also serves supervised training.

    chosen, rejected = (chat_of(fields, [*prompts, name]) for name in answers)
    common = count_common(chosen.messages, rejected.messages)
    for message in chosen.messages[:common] + rejected.messages[:common]:
        message["weight"] = 0
    return Pair(chosen, rejected, columns)


def _has_own_prompt(answer: Any, prompt: Any) -> bool:
    """Whether an answer is a whole chat, and does not continue the messages of the prompt."""
    if not is_list(answer) or not len(answer) or _ends_with_answer(answer[:1]):
        return False
    return not is_list(prompt) or count_common(answer, prompt) > 0


def _ends_with_answer(messages: Sequence[Message]) -> bool:
    return bool(messages) and (messages[-1].get("role") or messages[-1].get("from")) in ANSWERING


def _is_transcript(prompt: str, answer: str) -> bool:
    asks_for_answer = not prompt or prompt.rstrip().endswith("Assistant:")
    return asks_for_answer and bool(TRANSCRIPT.match(prompt + answer))


def _parse_transcript(text: str) -> list[Message]:
    _, *parts = TRANSCRIPT.split(text)
    turns = zip(parts[::2], parts[1::2], strict=True)
    return [{"from": speaker, "value": content.strip()} for speaker, content in turns]


def _split_texts(texts: Sequence[str]) -> list[list[Message]]:
    """Takes the common beginning of two texts for their prompt, up to its last white space."""
    common = texts[0][: count_common(*texts)]
    prompt = common[: max(0, *map(common.rfind, " \n"))]
    question = {"role": "user", "content": prompt}
    return [[question, {"role": "assistant", "content": text[len(prompt) :]}] for text in texts]


def reject_pair(record: Mapping[str, Any]) -> None:
    """Rejects a record with a better and a worse answer, and says how to learn from it."""
    if not (answers := find_answers(record)):
        return
    better, worse = answers
    prompts = [x for names in PROMPT_FIELDS for x in names if isinstance(record.get(x), str | list)]
    is_whole_chat = is_list(record[better]) and len(record[better]) > 1
    column = better if is_whole_chat or not prompts else [*dict.fromkeys(prompts), better]
    fix = f"write column={column!r}"
    if isinstance(record.get("input"), Mapping):
        fix = 'save them as "prompt" and "completion"'
    raise Refused(
        f'it is preference data, with "{better}" and "{worse}"; DPO needs a tokenizer, only such records, '
        f"and dpo=True if there are columns; to learn the better answers alone, {fix}"
    )


def check_answer(record: Mapping[str, Any], columns: Sequence[str]) -> None:
    """Rejects preference data whose `columns` would give the worse answer, or only the prompt."""
    if columns[-1] in PAIRS.values():
        reject_pair(record)
    messages = record[columns[-1]]
    if not (is_list(messages) and len(messages) and isinstance(messages[-1], Mapping)):
        return
    role = messages[-1].get("role") or messages[-1].get("from")
    if role in ("user", "human") and columns[-1] not in PAIRS:
        reject_pair(record)


def is_marked_bad(record: Mapping[str, Any]) -> bool:
    """Whether a record marks its answers as bad, as the data for KTO do.

    >>> is_marked_bad({"label": False}), is_marked_bad({"label": 0}), is_marked_bad({"weight": 0})
    (True, False, True)
    """
    label = record.get("label")
    if isinstance(label, bool | np.bool_) and not label:
        return True
    return any(_is_zero(record.get(name)) for name in RECORD_MARKS)


def has_unclear_label(record: Mapping[str, Any]) -> bool:
    """Whether the label of a record may mark a bad answer, but may also be a class."""
    return str(record.get("label")).lower() in ("0", "0.0", "false") and not is_marked_bad(record)


def find_bad_answers(chat: Chat) -> list[dict[str, Any]]:
    """The assistant's messages that are marked as bad, and have no weight of 0 yet."""
    answers = [x for x in chat.messages if x["role"] == "assistant" and x.get("weight") != 0]
    return [x for x in answers if any(_is_zero(x.get(name)) for name in MESSAGE_MARKS)]


def _is_zero(value: Any) -> bool:
    return isinstance(value, int | float | np.number | np.bool_) and not value
