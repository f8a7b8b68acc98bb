"""Finds the assistant's turns in a rendered chat, from the lengths of its rendered beginnings."""

import bisect
import contextlib
import itertools
import re
from collections.abc import Collection
from functools import lru_cache

from jaxdist.errors import Refused
from jaxdist.tasks.language_modeling.chat_records import Chat, Message
from jaxdist.tasks.language_modeling.chat_rendering import BEGIN, END, ChatTemplate

Span = tuple[int, int]
Indices = tuple[int, ...]
EDGE = "\ufdd2"  # Like `BEGIN` and `END`, it is reserved for internal use.


def marked(template: ChatTemplate, chat: Chat, skipped: Collection[int]) -> tuple[str, list[Span]]:
    """The text of a chat, and where each turn of the assistant begins and ends in it.

    A turn begins after the prompt that asks for it, and ends with the token that closes it. The messages
    whose indices are `skipped` get no span.

    Raises:
      Refused: the template rejects the chat, or the turns cannot be told from the rest.

    Example:
      >>> from jaxdist.tasks.language_modeling.chat_templates import PLAIN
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
            "messages follow, so the assistant's tokens cannot be found; end the chat before it, "
            "or mark them with {% generation %} in the template"
        )
    return text, [span for i, span in zip(turns, spans, strict=True) if span and i not in skipped]


def without(
    template: ChatTemplate, chat: Chat, text: str, spans: list[Span], skipped: Collection[int]
) -> list[Span]:
    """Cuts skipped answers and the results of tools out of the turns into which a template merges them."""

    def enclosed(index: int, message: Message) -> Message:
        content = message.get("content")
        if not (isinstance(content, str) and (index in skipped or message["role"] == "tool")):
            return message
        core = content.strip()
        return (
            {**message, "content": content.replace(core, f"{EDGE}{core}{EDGE}", 1)}
            if core
            else message
        )

    messages, parts = [*itertools.starmap(enclosed, enumerate(chat.messages))], [text]
    if messages != [*chat.messages]:
        with contextlib.suppress(Refused):
            parts = re.sub(
                f"[{BEGIN}{END}]", "", template.render(chat._replace(messages=messages))
            ).split(EDGE)
    # A template that looks into these texts renders them in another way now, and their places are unknown.
    if len(parts) < 3 or len(parts) % 2 == 0 or "".join(parts) != text:
        return spans
    edges, kept = [*itertools.accumulate(map(len, parts[:-1]))], []
    for begin, end in spans:
        first = bisect.bisect_right(edges, begin)
        points = [begin, *edges[first : bisect.bisect_left(edges, end)], end]
        kept += [*itertools.pairwise(points)][first % 2 :: 2]
    return kept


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
