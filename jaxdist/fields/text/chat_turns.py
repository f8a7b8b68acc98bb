"""Finds the assistant's turns in a rendered chat, from the lengths of its rendered beginnings."""

import contextlib
import itertools
import re
from collections.abc import Collection
from functools import lru_cache

from jaxdist.errors import Refused
from jaxdist.fields.text.chat_records import Chat
from jaxdist.fields.text.chat_templates import BEGIN, END, ChatTemplate

Span = tuple[int, int]
Indices = tuple[int, ...]


def marked(template: ChatTemplate, chat: Chat, skipped: Collection[int]) -> tuple[str, list[Span]]:
    """The text of a chat, and where each turn of the assistant begins and ends in it.

    A turn begins after the prompt that asks for it, and ends with the token that closes it. The messages
    whose indices are `skipped` get no span.

    Raises:
      Refused: the template rejects the chat, or the turns cannot be told from the rest.

    Example:
      >>> from jaxdist.fields.text.chat_templates import PLAIN
      >>> messages = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Ahoy"}]
      >>> template = ChatTemplate(PLAIN, {"eos_token": "</s>"}, [])
      >>> text, [(begin, end)] = marked(template, Chat(messages, {}), ())
      >>> text, text[begin:end]
      ('User: Hi\\nAssistant: Ahoy</s>\\n', ' Ahoy</s>')
    """
    turns = [i for i, message in enumerate(chat.messages) if message["role"] == "assistant"]
    parts = re.split(f"[{BEGIN}{END}]", template.render(chat))
    text = "".join(parts)
    if parts[1:]:
        ends = [*itertools.accumulate(map(len, parts))]
        spans = [*zip(ends[:-1:2], ends[1::2], strict=False)]
        if not skipped:
            return text, spans
        if len(spans) != len(turns):
            raise Refused(
                f"the chat template marks {len(spans)} texts in the assistant's {len(turns)} turns, so "
                f"message {min(skipped) + 1} cannot be left out of the loss; choose another chat_template"
            )
    else:
        spans = _Finder(template, chat).spans(text, turns)
    if lost := [i for i, span in zip(turns, spans, strict=True) if not span and i not in skipped]:
        raise Refused(
            f"the model's chat template changes the text before message {lost[0] + 1} when more "
            "messages follow, so the assistant's tokens cannot be found; end the chat with this message, "
            "or mark them with {% generation %} in the template"
        )
    return text, [span for i, span in zip(turns, spans, strict=True) if span and i not in skipped]


class _Finder:
    """Compares a chat's text with that of shorter chats, which consist of some of its messages."""

    def __init__(self, template: ChatTemplate, chat: Chat) -> None:
        def render(indices: Indices, prompt: bool) -> str:
            some = [chat.messages[i] for i in indices]
            return template.render(chat._replace(messages=some), prompt=prompt)

        self.template, self.chat, self.render = template, chat, lru_cache(8)(render)

    def spans(self, text: str, turns: list[int]) -> list[Span | None]:
        """Rendering all earlier messages for each turn takes quadratic time, so that is the last resort."""
        spans: list[Span | None] = []
        for previous, turn in itertools.pairwise([0, *turns]):
            span = None
            if spans and spans[-1]:
                head, rest = (*range(turns[0]), previous), range(previous + 1, turn + 1)
                with contextlib.suppress(Refused):
                    span = self._span(text, (*head, *rest), head, spans[-1][1])
            spans.append(span or self._span(text, (*range(turn + 1),)))
        # A span that reaches into the next one has taken in the messages between them.
        pairs = itertools.pairwise([*spans, None])
        return [None if x and later and x[1] > later[0] else x for x, later in pairs]

    def _span(self, text: str, indices: Indices, head: Indices = (), start: int = 0) -> Span | None:
        """The span in `text` of the last of some messages. The answer that ends `head` ends at `start`."""

        def after_head(indices: Indices, *, prompt: bool = False) -> str:
            whole = self.render(indices, prompt)
            if not (span := self._span(whole, head) if head else (0, 0)):
                raise Refused("the template renders the shorter chat in another way")
            return whole[span[1] :]

        if not indices[:-1]:  # most templates cannot render an empty chat
            alone = self.chat._replace(messages=[{"role": "assistant", "content": BEGIN}])
            prompt = self.template.render(alone).partition(BEGIN)[0]
        else:
            prompt = after_head(indices[:-1], prompt=True)
        # Some prompts open a block of reasoning, which earlier turns do not have.
        if not text.startswith(prompt, start):
            common = next(i for i, x in enumerate(prompt) if not text.startswith(x, start + i))
            # The first characters of an answer such as <table> are also those of <think>.
            prompt = re.sub(r"<[^<>]*$", "", prompt[:common])
            before = after_head(indices[:-1]) if indices[:-1] else ""
            if not prompt.startswith(before) or prompt == before:
                return None
        begin, so_far = start + len(prompt), after_head(indices).rstrip()
        if text.startswith(so_far, start):
            return (begin, start + len(so_far)) if len(so_far) >= len(prompt) else None
        # Qwen3 writes the last turn in another way than the others. The answer may quote the closing token.
        closing, end = self.template.earlier_closing, begin
        if not closing:
            return None
        for _ in range(1 + str(self.chat.messages[indices[-1]]).count(closing)):
            if (place := text.find(closing, end)) < 0:
                return None
            end = place + len(closing)
        return begin, end
