"""Renders a chat with a model's Jinja template as transformers does, and finds the assistant's text in it."""

import datetime
import json
import re
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any, NoReturn

from jaxdist.errors import Refused

Message = dict[str, Any]
Span = tuple[int, int]

# The template for a model that has none. It is exported with the trained model.
PLAIN = (
    "{% for message in messages %}{{ message['role'] | capitalize }}: {{ message['content'] }}"
    "{% if message['role'] == 'assistant' %}{{ eos_token }}{% endif %}{{ '\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}Assistant:{% endif %}"
)
# transformers lets a template mark the assistant's text by {% generation %} ... {% endgeneration %}.
GENERATION = re.compile(r"(\{%[-+]?\s*)(end)?generation(\s*[-+]?%\})")
BEGIN, END = "\ufdd0", "\ufdd1"  # Unicode reserves these for such internal use


class ChatTemplate:
    """A chat template, which runs in Jinja's sandbox because it comes with a downloaded model.

    Args:
      source: the template.
      special_tokens: texts by the names under which the template uses them, such as `eos_token`.
      added_tokens: the texts of all tokens that were added to the vocabulary; one of them may end a turn.

    Example:
      >>> template = ChatTemplate(PLAIN, {"eos_token": "</s>"}, [])
      >>> chat = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Ahoy"}]
      >>> text, [(begin, end)] = template.marked(chat, {})
      >>> text, text[begin:end]
      ('User: Hi\\nAssistant: Ahoy</s>\\n', ' Ahoy</s>')
    """

    def __init__(
        self, source: str, special_tokens: Mapping[str, str], added_tokens: Sequence[str]
    ) -> None:
        self._special, self._added = special_tokens, added_tokens
        self._render = _compiled(
            GENERATION.sub(
                lambda x: x[1] + ("endfilter" if x[2] else "filter marked") + x[3], source
            )
        )

    def marked(
        self, messages: Sequence[Message], extras: Mapping[str, Any]
    ) -> tuple[str, list[Span]]:
        """The text of a chat, and where each turn of the assistant begins and ends in it.

        A turn begins after the prompt that asks for it, and ends with the token that closes it.

        Args:
          messages: the chat.
          extras: further variables of the template, such as `tools`.

        Raises:
          Refused: the template rejects the chat, or the turns cannot be told from the rest.
        """
        first, *parts = re.split(
            f"[{BEGIN}{END}]", self._with_marks(messages, extras, prompt=False)
        )
        text, ends = first + "".join(parts), [len(first)]
        for part in parts:
            ends.append(ends[-1] + len(part))
        if parts:
            return text, [*zip(ends[:-1:2], ends[1::2], strict=False)]
        turns = [i for i, message in enumerate(messages) if message["role"] == "assistant"]
        return text, [self._turn(text, messages[: i + 1], extras) for i in turns]

    def _with_marks(
        self, messages: Sequence[Message], extras: Mapping[str, Any], *, prompt: bool
    ) -> str:
        given = {**self._special, "tools": None, "documents": None, **extras}
        try:
            return self._render({**given, "messages": messages, "add_generation_prompt": prompt})
        except Exception as error:  # a template is code, and may raise any exception
            reason = " ".join(str(error).split())
            raise Refused(f"the model's chat template rejects it ({reason})") from None

    def _turn(self, text: str, messages: Sequence[Message], extras: Mapping[str, Any]) -> Span:
        """The span in `text`, the whole chat, of the last of `messages`, which are a prefix of that chat."""
        if len(messages) == 1:  # most templates cannot render an empty chat
            begin = text.find(str(messages[0].get("content", "")).strip())
        else:
            prompt = self._with_marks(messages[:-1], extras, prompt=True)
            begin = len(prompt)
            # Some prompts open a block of reasoning, which earlier turns do not have.
            if not text.startswith(prompt):
                begin = next((i for i, x in enumerate(prompt) if x != text[i : i + 1]), 0)
                # The first characters of an answer such as <table> are also those of <think>.
                begin = len(re.sub(r"<[^<>]*$", "", prompt[:begin]))
                before = self._with_marks(messages[:-1], extras, prompt=False)
                begin = begin if text.startswith(before) and begin > len(before) else -1
        so_far = self._with_marks(messages, extras, prompt=False).rstrip()
        end = len(so_far) if text.startswith(so_far) else -1
        # Qwen3 writes the last turn in another way than the others.
        if end < 0 <= begin and self._closing and (place := text.find(self._closing, begin)) >= 0:
            end = place + len(self._closing)
        if not 0 <= begin <= end:
            raise Refused(
                f"the model's chat template changes the text before message {len(messages)} when more "
                "messages follow, so the assistant's tokens cannot be found; end the chat with this message, "
                "or mark them with {% generation %} in tokenizer.chat_template"
            )
        return begin, end

    @cached_property
    def _closing(self) -> str:
        """The token that follows an answer; empty if it is not an added token."""
        chat = [{"role": "user", "content": "?"}, {"role": "assistant", "content": BEGIN}]
        rest = self._with_marks(chat, {}, prompt=False).partition(BEGIN)[2].lstrip()
        return max((token for token in self._added if rest.startswith(token)), key=len, default="")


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
    functions = {"raise_exception": reject, "strftime_now": datetime.datetime.now().strftime}
    try:
        return sandbox.from_string(source, globals=functions).render
    except jinja2.TemplateSyntaxError as error:
        raise Refused(
            f"line {error.lineno} of the chat template is not valid Jinja ({error.message}): correct "
            "tokenizer.chat_template"
        ) from None
