"""Recognizes preference data, and the answers that a data set marks as bad."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from jaxdist.errors import Refused
from jaxdist.tasks.language_modeling.chat_records import Chat, is_list

# The field of the better answer, and that of the worse one.
PAIRS = {
    "chosen": "rejected",
    "chosen_response": "rejected_response",
    "preferred_output": "non_preferred_output",
}
PROMPTS = "prompt", "question", "instruction", "input", "messages", "conversations"
# An answer is bad if one of these fields is false or 0.
RECORD_MARKS = "kto_tag", "weight"
MESSAGE_MARKS = "label", "train", "training", "loss"


def reject_pair(record: Mapping[str, Any]) -> None:
    """Rejects a record with a better and a worse answer, and says how to learn the better one."""
    for better, worse in PAIRS.items():
        if record.get(better) is None or record.get(worse) is None:
            continue
        prompts = [name for name in PROMPTS if isinstance(record.get(name), str | list)]
        is_whole_chat = is_list(record[better]) and len(record[better]) > 1
        column = better if is_whole_chat or not prompts else [*prompts, better]
        fix = f"write column={column!r}"
        if isinstance(record.get("input"), Mapping):
            fix = 'save them as "prompt" and "completion"'
        raise Refused(
            f'it is preference data for DPO or a reward model, with "{better}" and "{worse}", and this task '
            f"only learns to continue texts; to learn the better answers alone, {fix}"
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
