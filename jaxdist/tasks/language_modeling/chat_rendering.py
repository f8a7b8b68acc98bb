"""Renders chats with a chat template as transformers does."""

import datetime
import json
import re
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any, NoReturn

from jaxdist.errors import Refused
from jaxdist.tasks.language_modeling.chat_records import REASONING, Chat, Message

# What `strftime_now` tells a template, so that a run has the same tokens on every day. Llama 3 has this
# date where it has no clock.
DATE = datetime.datetime(2024, 7, 26)
QUESTION = {"role": "user", "content": "?"}
# transformers lets a template mark the assistant's text by {% generation %} ... {% endgeneration %}.
GENERATION = re.compile(r"(\{%[-+]?\s*)(end)?generation(\s*[-+]?%\})")
BEGIN, END = "\ufdd0", "\ufdd1"  # Unicode reserves these for such internal use


class ChatTemplate:
    """A chat template, which runs in Jinja's sandbox because it comes with a downloaded model.

    Args:
      source: the template.
      special_tokens: texts by the names under which the template uses them, such as `eos_token`.
      added_tokens: the texts of all tokens that were added to the vocabulary; one of them may end a turn.
    """

    def __init__(
        self, source: str, special_tokens: Mapping[str, str], added_tokens: Sequence[str]
    ) -> None:
        self._special, self._added = special_tokens, added_tokens
        self._words = {*re.findall(r"\w+", source)}
        self._render = _compiled(
            GENERATION.sub(
                lambda x: x[1] + ("endfilter" if x[2] else "filter marked") + x[3], source
            )
        )

    def mentions(self, name: str) -> bool:
        """Whether a name occurs in the template."""
        return name in self._words

    def render(self, chat: Chat, *, prompt: bool = False) -> str:
        """The text of a chat, with `BEGIN` and `END` around the template's generation blocks."""
        given = {**self._special, "tools": None, "documents": None, **chat.variables}
        try:
            return self._render(
                {**given, "messages": chat.messages, "add_generation_prompt": prompt}
            )
        except Exception as error:  # a template is code, and may raise any exception
            reason = " ".join(str(error).split())[:200]
            raise Refused(f"the model's chat template rejects it ({reason})") from None

    def adapted(self, message: Message) -> Message:
        """A message whose reasoning and tool calls have the form that this template takes."""
        message = {**message}
        given = [name for name in REASONING if message.get(name)]
        known = [name for name in REASONING if self.mentions(name)]
        if given and known and not {*given} & {*known}:
            message[known[0]] = message.pop(given[0])
        return _in_form(message, *self._call_form) if "tool_calls" in message else message

    @cached_property
    def closing(self) -> str:
        """The token that follows an answer; empty if it is not an added token."""
        text = self._attempt({"role": "assistant", "content": "Ahoy"})
        rest = text.partition("Ahoy")[2].replace(END, "").lstrip()
        return max((token for token in self._added if rest.startswith(token)), key=len, default="")

    @cached_property
    def is_concatenation(self) -> bool:
        """Whether an answer follows its question directly."""
        return "?Ahoy" in self._attempt({"role": "assistant", "content": "Ahoy"})

    @cached_property
    def _call_form(self) -> tuple[bool, Message]:
        """The first arguments of `_in_form` with which the template writes a call, and not Python's repr."""
        function = {"name": "weather", "arguments": {"city": "Oslo"}}
        call = {"id": "123456789", "type": "function", "function": function}
        for defaults in ({}, {"content": ""}, {"content": None}):
            for has_texts in (False, True):
                answer = _in_form({"role": "assistant", "tool_calls": [call]}, has_texts, defaults)
                if "Oslo" in (text := self._attempt(answer)) and "{'city'" not in text:
                    return has_texts, defaults
        return False, {"content": ""}

    def _attempt(self, *messages: Message) -> str:
        try:
            return self.render(Chat([QUESTION, *messages], {}))
        except Refused:
            return ""


def _in_form(message: Message, has_texts: bool, defaults: Message) -> Message:
    """A message with tool calls, whose arguments are objects or JSON texts."""
    calls = []
    for call in message["tool_calls"]:
        if has_texts:
            text = json.dumps(call["function"]["arguments"], ensure_ascii=False)
            call = {**call, "function": {**call["function"], "arguments": text}}
        calls.append(call)
    return {**defaults, **message, "tool_calls": calls}


def _compiled(source: str) -> Callable[[Mapping[str, Any]], str]:
    """A template in the environment that transformers gives it."""
    try:
        import jinja2
        from jinja2.sandbox import ImmutableSandboxedEnvironment
    except ModuleNotFoundError:
        raise Refused(
            "a chat template needs the package jinja2: pip install 'jinja2>=3.1.6'"
        ) from None

    def reject(message: str) -> NoReturn:
        raise jinja2.TemplateError(message)

    def as_json(value: Any, ensure_ascii: bool = False, **options: Any) -> str:
        return json.dumps(value, ensure_ascii=ensure_ascii, **options)  # Jinja's own escapes HTML

    sandbox = ImmutableSandboxedEnvironment(
        trim_blocks=True, lstrip_blocks=True, extensions=["jinja2.ext.loopcontrols"]
    )
    sandbox.filters.update(tojson=as_json, marked=lambda text: f"{BEGIN}{text}{END}")
    functions = {"raise_exception": reject, "strftime_now": DATE.strftime}
    try:
        return sandbox.from_string(source, globals=functions).render
    except jinja2.TemplateSyntaxError as error:
        raise Refused(
            f"line {error.lineno} of the chat template is not valid Jinja ({error.message}): correct it"
        ) from None
