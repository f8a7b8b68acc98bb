"""Finds the parts of a chat that a template leaves out, by rendering it with a tag in each of them."""

import contextlib
import re
from collections import Counter
from typing import NamedTuple

from jaxdist.errors import Refused
from jaxdist.tasks.language_modeling import chat_turns
from jaxdist.tasks.language_modeling.chat_records import REASONING, Chat, Message
from jaxdist.tasks.language_modeling.chat_rendering import ChatTemplate

TAG = "73190562{}26509137"  # no escaping and no change of case affects digits
TAGS = re.compile(TAG.format(r"(\d+?)"))
THOUGHT = re.compile(r"<think>\s*+(?!</think>)")
CALLS, THOUGHTS = "tool calls", "passages of reasoning"


class Omissions(NamedTuple):
    """What a template leaves out of a chat.

    Attributes:
      counts: the number of each kind of part.
      emptied: the indices of the answers of which nothing is left.
    """

    counts: Counter[str]
    emptied: set[int]


def of(template: ChatTemplate, chat: Chat) -> Omissions:
    """What a template leaves out of a chat."""
    parts: list[tuple[int, str]] = []
    tagged = [_tagged(message, index, parts) for index, message in enumerate(chat.messages)]
    text = template.render(chat._replace(messages=tagged))
    present = {*map(int, TAGS.findall(text))}
    if len(present) < len(parts):  # The finished chat may lack what a prompt or a last answer has.
        skipped = {i for i, message in enumerate(tagged) if message.get("weight") == 0}
        with contextlib.suppress(Refused):
            passages = chat_turns.render_passages(template, chat._replace(messages=tagged), skipped)
            present.update(int(tag) for x in passages for tag in TAGS.findall(x.text))
    lost = [part for number, part in enumerate(parts) if number not in present]
    kept = [part for number, part in enumerate(parts) if number in present]
    counts = Counter(kind for _, kind in lost)
    for name in chat.variables:
        if not template.mentions(name) or (
            name in ("tools", "documents") and _without(template, tagged, chat, name) == text
        ):
            counts[f"fields {name!r:.40} of chats"] += 1
    known = "role", "content", "weight", "tool_calls", *REASONING
    names = (name for message in chat.messages for name in message if name not in known)
    counts.update(f"fields {x!r:.40} of messages" for x in names if not template.mentions(x))
    emptied = {i for i, _ in lost if chat.messages[i]["role"] == "assistant"}
    return Omissions(counts, emptied - {i for i, kind in kept if kind != THOUGHTS})


def _tagged(given: Message, index: int, parts: list[tuple[int, str]]) -> Message:
    """A message with tags. The number in each is its position in `parts`, which is extended."""

    def tag(kind: str) -> str:
        parts.append((index, kind))
        return TAG.format(len(parts) - 1)

    message, content = {**given}, given.get("content") or ""
    is_answer = message["role"] == "assistant"
    if (content.rpartition("</think>")[2] if is_answer else content).strip():
        # Templates test for a closing tag at the end, such as </tool_response>.
        end = content.rfind("</") if not is_answer and content.endswith(">") else -1
        end = len(content) if end < 0 else end
        mark = tag(f"messages of the role {message['role']!r}")
        message["content"] = content[:end] + mark + content[end:]
    if is_answer and THOUGHT.search(content):
        message["content"] = message["content"].replace("<think>", f"<think>{tag(THOUGHTS)}", 1)
    message |= {name: tag(THOUGHTS) for name in REASONING if message.get(name)}
    if "tool_calls" in message:
        message["tool_calls"] = [_renamed(call, tag(CALLS)) for call in message["tool_calls"]]
    return message


def _renamed(call: Message, name: str) -> Message:
    return {**call, "name": name, "function": {**call["function"], "name": name}}


def _without(template: ChatTemplate, messages: list[Message], chat: Chat, name: str) -> str | None:
    try:
        return template.render(Chat(messages, {**chat.variables, name: None}))
    except Refused:  # so the template needs it
        return None
