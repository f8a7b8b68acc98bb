"""Converts the chats of OpenAI, ShareGPT, Alpaca and TRL to the messages that a chat template takes."""

import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxdist import limits
from jaxdist.errors import Refused

Message = dict[str, Any]
EXPECTED = (
    'expected a chat such as {"messages": [{"role": "user", "content": "Hi"}, {"role": "assistant", '
    '"content": "Hello"}]}'
)
ROLES = "system", "user", "assistant", "tool", "developer", "function", "ipython"
SHAREGPT = {"human": "user", "observation": "tool", "function_response": "tool"}
SHAREGPT |= dict.fromkeys(("gpt", "chatgpt", "bing", "bard", "model"), "assistant")
REASONING = "reasoning_content", "reasoning", "thinking"
# The fields that any record of a chat may have in addition to its messages.
FIELDS = "system", "history", "tools", "documents", "chat_template_kwargs"
JSON_CHAT = re.compile(r'\s*\[\s*\{\s*"(role|content|from)"')
NO_CHARACTER = re.compile("[\ud800-\udfff\ufdd0\ufdd1]")


class Chat(NamedTuple):
    """The messages of a chat, and further variables of the template, such as `tools`."""

    messages: list[Message]
    variables: dict[str, Any]


def chat_of(record: Mapping[str, Any], columns: Sequence[str]) -> Chat:
    """The chat in one field of a record, or in the fields of a prompt and an answer.

    >>> chat_of({"q": "Who?", "a": "Me."}, ["q", "a"]).messages
    [{'role': 'user', 'content': 'Who?'}, {'role': 'assistant', 'content': 'Me.'}]
    """
    if columns[2:]:  # This field becomes a message of its own below.
        columns = [name for name in columns if name != "system"]
    given = _exchange(record, columns) if columns[1:] else list_objects(record, columns[0])
    messages = [_message(x, number) for number, x in enumerate([*_history(record), *given], 1)]
    if not any(message["role"] == "assistant" for message in messages):
        raise Refused("no message is the assistant's, so there is nothing to learn from; remove it")
    if record.get("system"):
        first = _message({"role": "system", "content": record["system"]}, 0)
        messages = messages if messages[0] == first else [first, *messages]
    variables = _object(record.get("chat_template_kwargs") or {}, '"chat_template_kwargs"')
    lists = {name: x for name in ("tools", "documents") if (x := _list(record, name))}
    if "tools" in lists:
        lists["tools"] = [_tool(x) for x in list_objects(lists, "tools")]
    return Chat(messages, variables | lists)


def is_list(value: Any) -> bool:
    """Whether a value is a list; those of pandas are arrays."""
    return isinstance(value, list | tuple | np.ndarray)


def holds_messages(value: Any) -> bool:
    """Whether a value is a list, or the JSON text of a list of messages."""
    return is_list(value) or (isinstance(value, str) and bool(JSON_CHAT.match(value)))


def count_common(first: Sequence[Any], second: Sequence[Any]) -> int:
    """The length of the common beginning of two texts or lists."""
    differences = (i for i, (x, y) in enumerate(zip(first, second, strict=False)) if x != y)
    return next(differences, min(len(first), len(second)))


def _exchange(record: Mapping[str, Any], columns: Sequence[str]) -> list[Message]:
    """A prompt and its answer, each as texts or as messages. Answers inside of the prompt do not count."""
    *asked, answer = (name for name in columns if record.get(name) is not None)
    for name in (*asked, answer):
        value = record[name]
        is_message = name == answer and isinstance(value, Mapping) and {"role", "from"} & {*value}
        if not (is_list(value) or isinstance(value, str) or is_message):
            raise Refused(f'its "{name}" is {value!r:.40}; expected a text or a list of messages')
    if any(is_list(record[name]) for name in asked):
        prompt = [{**x, "weight": 0} for name in asked for x in list_objects(record, name)]
    else:
        prompt = [{"role": "user", "content": "\n\n".join(record[x] for x in asked if record[x])}]
    if not isinstance(record[answer], str):
        messages = list_objects(record, answer)
        # Preference data often repeat the prompt at the start of the answer.
        first = [x.get("content") for x in messages[: len(prompt)]]
        is_repeated = messages[len(prompt) :] and first == [x.get("content", "") for x in prompt]
        return prompt + messages[len(prompt) * bool(is_repeated) :]
    return [*prompt, {"role": "assistant", "content": record[answer]}]


def _history(record: Mapping[str, Any]) -> list[Message]:
    pairs = _list(record, "history")
    if not all(is_list(pair) and len(pair) == 2 for pair in pairs):
        raise Refused(f'its "history" is {pairs!r:.40}; expected pairs of a question and an answer')
    roles = "user", "assistant"
    return [{"role": roles[i], "content": pair[i]} for pair in pairs for i in (0, 1)]


def _message(given: Message, number: int) -> Message:
    """A checked message, without the fields that are null."""
    message = {name: x for name, x in given.items() if x is not None}
    if "role" not in message and "from" in message:
        role, value = str(message.pop("from")).lower(), message.pop("value", None)
        if role == "function_call":
            message |= {"role": "assistant", "content": "", "tool_calls": value}
        else:
            message |= {"role": SHAREGPT.get(role, role), "content": value}
    if message.get("role") not in ROLES:
        raise Refused(
            f'message {number} has the "role" {message.get("role")!r:.40}: expected system, user, '
            "assistant or tool"
        )
    for name in ("train", "loss"):  # Other trainers have these names for a weight.
        if message["role"] == "assistant" and isinstance(message.get(name), bool):
            message.setdefault("weight", int(message.pop(name)))
    if "function_call" in message and "tool_calls" not in message:
        message["tool_calls"] = message.pop("function_call")
    if calls := [*map(_call, list_objects(message, "tool_calls"))]:
        message["tool_calls"] = calls
    else:  # some templates take any message with this key for a call
        message.pop("tool_calls", None)
    if "content" in message or not calls:
        message["content"] = _text(message.get("content"), number)
    if message["role"] == "assistant" and message.get("weight", 1) not in (0, 1):
        raise Refused(
            f'message {number} has the "weight" {message["weight"]!r:.40}: expected 0 or 1'
        )
    return message


def _call(call: Message) -> Message:
    """A tool call in the form of transformers, whose arguments are an object."""
    function = _object(call.get("function", call), "a tool call")
    if not isinstance(name := function.get("name"), str):
        raise Refused(f'the tool call {call!r:.60} has no "name"; add it')
    arguments = _object(function.get("arguments") or {}, f'"arguments" of the tool {name:.40}')
    function = {**function, "arguments": arguments}
    return {
        **(call if "function" in call else {"type": "function", **function}),
        "function": function,
    }


def _tool(tool: Message) -> Message:
    if "function" in tool:
        return {**tool, "function": _tool(_object(tool["function"], "a tool"))}
    if isinstance(parameters := tool.get("parameters"), str):
        return {**tool, "parameters": _object(parameters or {}, '"parameters" of a tool')}
    return tool


def _text(content: Any, number: int) -> str:
    """The content of a message, which may be a list of parts that are all text."""
    parts = content if is_list(content) else [{"text": content}]
    texts: list[Any] = [part.get("text") if isinstance(part, dict) else None for part in parts]
    if not all(isinstance(text, str) for text in texts):
        raise Refused(f'message {number} has the "content" {content!r:.40}: expected a text')
    if NO_CHARACTER.search(text := "".join(texts)):
        raise Refused(
            f"message {number} has a code point that is no character, such as half of an emoji"
        )
    return text


def list_objects(record: Mapping[str, Any], name: str) -> list[Message]:
    """The objects in a field of a record, which may have one, a list, or the JSON text of these."""
    return [_object(x, f'an element of "{name}"') for x in _list(record, name)]


def _list(record: Mapping[str, Any], name: str) -> list[Any]:
    """A field that has a list, one element or nothing, or the JSON text of these."""
    value = _parsed(record.get(name))
    return [*value] if is_list(value) else [value] if value else []


def _object(given: Any, what: str) -> Message:
    if not isinstance(value := _parsed(given), Mapping):
        raise Refused(f"{what} is {given!r:.40}; expected an object or its JSON text")
    return {**value}


def _parsed(value: Any) -> Any:
    try:
        return limits.parsed_json(value, "it") if isinstance(value, str) else value
    except ValueError:  # the caller says what it has expected
        return value
