"""Chooses the chat template of a tokenizer."""

import os
import re
from collections.abc import Mapping
from typing import Any

from jaxdist import limits
from jaxdist.errors import Refused
from jaxdist.models.pretrained import tokenizer_settings
from jaxdist.storage import home
from jaxdist.storage.text_files import as_text
from jaxdist.tasks.language_modeling.chat_rendering import ChatTemplate
from jaxdist.tasks.language_modeling.special_tokens import Special
from jaxdist.type_aliases import StrPath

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
    if os.path.isdir(path := home.expand_home(choice)):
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


def list_closing(tokenizer: Any) -> list[int]:
    """The token that closes an answer in the default template of a result of `with_template`, if any."""
    added = [token.content for token in tokenizer.get_added_tokens_decoder().values()]
    closing = ChatTemplate(find_source(tokenizer), tokenizer.special_tokens_map, added).closing
    return [tokenizer.token_to_id(closing)] if closing else []


def find_source(tokenizer: Any, name: str = "default") -> str:
    """The text of the tokenizer's template that has this name, or else of the default one."""
    sources = tokenizer.chat_template
    sources = sources if isinstance(sources, Mapping) else {"default": sources}
    if "default" not in sources:
        raise Refused(
            f"the tokenizer has the chat templates {[*sources]}: expected one named 'default'; write "
            f"chat_template={min(sources)!r}"
        )
    return sources.get(name, sources["default"])
