"""Chooses a chat template, and renders chats with it as transformers does."""

import datetime
import json
import os
import re
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any, NoReturn

from jaxdist import limits
from jaxdist.data.readers.text_files import as_text
from jaxdist.errors import Refused
from jaxdist.models.pretrained import tokenizer_settings
from jaxdist.storage import home
from jaxdist.tasks.language_modeling.chat_records import REASONING, Chat, Message
from jaxdist.tasks.language_modeling.special_tokens import Special
from jaxdist.type_aliases import StrPath
from jaxdist.utils import data_versions

# The template for a model that has none. It is exported with the trained model.
PLAIN = (
    "{% for message in messages %}{{ message['role'] | capitalize }}: {{ message['content'] }}"
    "{% if message['role'] == 'assistant' %}{{ eos_token }}{% endif %}{{ '\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}Assistant:{% endif %}"
)
CHATML = (
    "{% for message in messages %}<|im_start|>{{ message['role'] }}\n{{ message['content'] }}<|im_end|>\n"
    "{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
# A completion follows its prompt directly, as in TRL.
CONCATENATED = (
    "{% for message in messages %}{{ message['content'] }}"
    "{% if message['role'] == 'assistant' and not message['content'].endswith(eos_token or '') %}"
    "{{ eos_token }}{% endif %}{% endfor %}"
)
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
        return self._token_after_answer()

    @cached_property
    def earlier_closing(self) -> str:
        """The same if a question follows. OLMo 3 and gpt-oss then write another token."""
        return self._token_after_answer(QUESTION) if self.closing else ""

    def _token_after_answer(self, *later: Message) -> str:
        text = self._attempt({"role": "assistant", "content": "Ahoy"}, *later)
        rest = text.partition("Ahoy")[2].replace(END, "").lstrip()
        return max((token for token in self._added if rest.startswith(token)), key=len, default="")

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


def with_template(tokenizer: Any, choice: StrPath | None, special: Special) -> tuple[Any, str]:
    """A copy of a tokenizer that has the chosen chat template, and what the log calls that template."""
    copy = tokenizer_settings.copy_of(tokenizer)
    first = "".join(map(copy.id_to_token, special.first))
    if choice is not None:
        copy.chat_template = _chosen(os.fspath(choice), copy, first)
        name = "the chosen chat template"
    elif copy.chat_template:
        name = "the model's chat template"
    else:
        if first and data_versions.keeps_fault(f"its chats do not begin with {first}"):
            first = ""
        copy.chat_template = first + PLAIN
        name = "a plain chat template, because the model has none"
    end = None if special.last is None else copy.id_to_token(special.last)
    uses_end = "eos_token" in str(copy.chat_template)
    if special.origin == "end_token" and not (end and (uses_end or end in str(copy.chat_template))):
        raise Refused(
            f"end_token={special.last} is {end!r}, which the chat template never writes: leave it out, or "
            "write chat_template='plain'"
        )
    if end and uses_end:
        copy.special_tokens_map["eos_token"] = end
    return copy, name


def _chosen(choice: str, tokenizer: Any, first: str) -> Any:
    """The template of a name or a path; `first` is what the tokenizer puts before every text."""
    named = tokenizer.chat_template if isinstance(tokenizer.chat_template, Mapping) else {}
    if choice in named:
        return {**named, "default": named[choice]}
    ours = {"plain": PLAIN, "chatml": CHATML, "concatenated": CONCATENATED}
    if choice == "chatml" and tokenizer.token_to_id("<|im_end|>") is None:
        raise Refused(
            "chat_template='chatml' needs the token <|im_end|>, which the tokenizer lacks: write "
            "chat_template='plain'"
        )
    if choice in ours:
        return first + ours[choice]
    if os.path.isdir(path := home.expanded(choice)):
        source = tokenizer_settings.templates(tokenizer_settings.in_folder(path))
    elif os.path.isfile(path) and path.suffix != ".json":
        source = as_text(limits.file_bytes(path, limits.SMALL_FILE_BYTES), choice)
    else:
        source = choice
    if not re.search(r"\{[{%]", str(source)):
        raise Refused(
            f"chat_template={choice[:80]!r} is no chat template: expected {', '.join([*ours, *named])}, a "
            "Jinja file or its text, or the folder of a model that has a template"
        )
    return source


def of_tokenizer(tokenizer: Any, name: str = "default") -> ChatTemplate:
    """The template of a result of `with_template` that has this name, or else the default one."""
    added = [token.content for token in tokenizer.get_added_tokens_decoder().values()]
    sources = tokenizer.chat_template
    sources = sources if isinstance(sources, Mapping) else {"default": sources}
    if "default" not in sources:
        raise Refused(
            f"the tokenizer has the chat templates {[*sources]}: expected one named 'default'; write "
            f"chat_template={min(sources)!r}"
        )
    return ChatTemplate(sources.get(name, sources["default"]), tokenizer.special_tokens_map, added)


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
