"""Renders each answer of a chat after the prompt with which a model generates it, and finds its place."""

import contextlib
import itertools
import re
from collections.abc import Collection, Sequence
from typing import NamedTuple

from jaxdist.errors import Refused
from jaxdist.tasks.language_modeling.chat_records import REASONING, Chat, Message, count_common
from jaxdist.tasks.language_modeling.chat_rendering import BEGIN, END, QUESTION, ChatTemplate

Span = tuple[int, int]
FEW_TURNS = 8  # For more, it takes too long to render all earlier messages for each.
OPEN_BLOCK = re.compile(r"<think>\s*\Z")
# A block without content, such as <think></think>, or only its end if the prompt has opened it.
EMPTY_BLOCK = re.compile(r"\s*(?:[<\[][^\s<>\[\]/]+[>\]]\s*)?([<\[]/[^\s<>\[\]]+[>\]])\n*")


class Passage(NamedTuple):
    """A text that a model reads from its beginning, and the parts of it that the model learns to write."""

    text: str
    spans: list[Span]


def render_passages(template: ChatTemplate, chat: Chat, skipped: Collection[int]) -> list[Passage]:
    """The texts in which each answer follows its prompt, and ends with the token that closes it.

    With most templates one text has all answers. Some write a message differently once others follow, as
    Qwen3 does when it drops earlier reasoning, and then an answer needs a text of its own. The messages whose
    indices are `skipped` get no span.

    Raises:
      Refused: the template rejects the chat, or an answer cannot follow its prompt.

    Example:
      >>> from jaxdist.tasks.language_modeling.chat_templates import PLAIN
      >>> messages = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Ahoy"}]
      >>> template = ChatTemplate(PLAIN, {"eos_token": "</s>"}, [])
      >>> [(text, [(begin, end)])] = render_passages(template, Chat(messages, {}), ())
      >>> text, text[begin:end]
      ('User: Hi\\nAssistant: Ahoy</s>\\n', ' Ahoy</s>')
    """
    turns = [i for i, message in enumerate(chat.messages) if message["role"] == "assistant"]
    whole = _render(template, chat, chat.messages).text
    if len(turns) > FEW_TURNS:
        with contextlib.suppress(Refused):
            if found := _find_in_one_text(template, chat, whole, turns):
                return [Passage(whole, [x for i in turns if i not in skipped for x in found[i]])]

    passages = [Passage(whole, [])]
    for turn in reversed([i for i in turns if i not in skipped]):
        own = _render_answer(template, chat, chat.messages[: turn + 1])
        longer = next((x for x in passages if x.text.startswith(own.text)), None)
        if longer is None:
            passages.append(own)
        else:
            longer.spans[:0] = own.spans
    return [passage for passage in reversed(passages) if passage.spans]


def _find_in_one_text(
    template: ChatTemplate, chat: Chat, whole: str, turns: Sequence[int]
) -> dict[int, list[Span]]:
    """The spans of each turn if every exchange only extends the text, and otherwise none.

    An exchange is rendered after the first question and the previous answer, which takes linear time.
    """
    messages, first = chat.messages, turns[0]
    text, spans = _render_answer(template, chat, messages[: first + 1])
    found = {first: spans}
    for previous, turn in itertools.pairwise(turns):
        head = _render_answer(template, chat, [*messages[:first], messages[previous]]).text
        own = _render_answer(template, chat, messages[:first] + messages[previous : turn + 1])
        if not own.text.startswith(head):
            return {}
        found[turn] = _shift(own.spans, len(text) - len(head))
        text += own.text[len(head) :]
    return found if whole.startswith(text) else {}


def _render_answer(template: ChatTemplate, chat: Chat, messages: list[Message]) -> Passage:
    """The last of some messages, after the prompt that asks for it."""
    *earlier, answer = messages
    text, marks = _render(template, chat, messages)
    if earlier:
        prompt = _render(template, chat, earlier, prompt=True).text
    else:  # Most templates cannot render an empty chat.
        alone = chat._replace(messages=[{"role": "assistant", "content": BEGIN}])
        prompt = template.render(alone).partition(BEGIN)[0]

    body = _cut_answer(prompt, text)
    if body is None:
        # Mistral moves the system message and the tools into the last question, until that is answered.
        bare = Chat([], {name: x for name, x in chat.variables.items() if name != "tools"})
        question = _render(template, bare, [QUESTION], prompt=True).text
        body = _cut_answer(question, _render(template, bare, [QUESTION, answer]).text)
    if body is None or not text.endswith(body):
        fix = "write chat_template='plain', or the file of a template in which both agree"
        if prompt.rstrip().endswith("</think>"):
            fix = 'give a chat with reasoning "chat_template_kwargs": {"enable_thinking": true}'
        raise Refused(
            f"the chat template asks for message {len(messages)} with a prompt that ends with "
            f"{prompt[-40:]!r}, but writes it after another text; {fix}"
        )

    # Early templates of Llama 3 always ask for another answer.
    tail = body.rpartition(template.closing)[2] if template.closing else ""
    has_next_prompt = tail.strip() and tail != body and prompt.endswith(tail)
    if has_next_prompt:
        text, body = text.removesuffix(tail), body.removesuffix(tail)

    completed = _restore_reasoning(template, prompt, body, answer).rstrip()
    spans = [(0, len(completed))]
    if marks and completed == body.rstrip():
        spans = _shift(marks, len(body) - len(text))
        completed = body
    empty = EMPTY_BLOCK.match(completed)
    start = empty.end() if empty and empty[1] not in (answer.get("content") or "") else 0
    spans = [(max(begin, start), end) for begin, end in spans if end > start]
    return Passage(prompt + completed, _shift(spans, len(prompt)))


def _cut_answer(prompt: str, text: str) -> str | None:
    """The rest of a text after a prompt, whose own end may open a block of reasoning or have an empty one."""
    if text.startswith(prompt):
        return text[len(prompt) :]
    # The first characters of an answer such as <table> are also those of <think>.
    common = re.sub(r"<[^<>]*\Z", "", prompt[: count_common(prompt, text)])
    ending, rest = prompt[len(common) :].strip(), text[len(common) :]
    empty = EMPTY_BLOCK.fullmatch(ending)
    return rest if ending in ("", "<think>") or (empty and empty[1] not in rest) else None


def _restore_reasoning(template: ChatTemplate, prompt: str, body: str, answer: Message) -> str:
    """The text of an answer with its reasoning, which DeepSeek-R1 drops from every finished chat."""
    inline = (
        (answer.get("content") or "").rpartition("</think>")[0].replace("<think>", "", 1).strip()
    )
    if OPEN_BLOCK.search(prompt):
        reasoning = next((str(answer[x]).strip() for x in REASONING if answer.get(x)), inline)
        if "</think>" not in body:
            return f"{reasoning}\n</think>\n\n{body.lstrip()}"
        return reasoning + body if body.lstrip().startswith("</think>") else body
    is_closed = prompt.rstrip().endswith("</think>")
    if inline and template.mentions("think") and "</think>" not in body and not is_closed:
        return f"<think>\n{inline}\n</think>\n\n{body.lstrip()}"
    return body


def _render(
    template: ChatTemplate, chat: Chat, messages: list[Message], *, prompt: bool = False
) -> Passage:
    """The text of some messages, with the spans of the template's generation blocks."""
    marked = template.render(chat._replace(messages=messages), prompt=prompt)
    parts = re.split(f"[{BEGIN}{END}]", marked)
    ends = [*itertools.accumulate(map(len, parts))]
    return Passage("".join(parts), [*zip(ends[:-1:2], ends[1::2], strict=False)])


def _shift(spans: Sequence[Span], offset: int) -> list[Span]:
    return [(begin + offset, end + offset) for begin, end in spans]
