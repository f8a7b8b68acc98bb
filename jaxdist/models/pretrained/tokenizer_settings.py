"""What transformers stores beside a tokenizer: its chat template, and the names of its special tokens.

A `tokenizers.Tokenizer` has no place for them. They become attributes of it, with the names that they have in
a tokenizer of transformers, so that both kinds can be passed to the same functions.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jaxdist import limits
from jaxdist.errors import Refused

FILE, TEMPLATE, SPECIAL = "tokenizer_config.json", "chat_template.jinja", "special_tokens_map.json"
FILES = FILE, TEMPLATE, SPECIAL
NAMES = "bos_token", "eos_token", "unk_token", "sep_token", "pad_token", "cls_token", "mask_token"
# Not copied: code and files that the saved folder does not have, and what tokenizer.json already contains.
DROPPED = "auto_map", "added_tokens_decoder", "tokenizer_file", "vocab_file", "merges_file"


def plain(tokenizer: Any) -> Any:
    """The `tokenizers.Tokenizer` inside a fast tokenizer of transformers."""
    return getattr(tokenizer, "backend_tokenizer", tokenizer)


def in_folder(folder: Path) -> dict[str, Any]:
    """The content of a tokenizer_config.json, completed by the files beside it."""
    settings: dict[str, Any] = {}
    for name in (SPECIAL, FILE, TEMPLATE):
        if not (file := folder / name).exists():
            continue
        try:
            text = limits.file_bytes(file, limits.SMALL_FILE_BYTES).decode()
            settings |= (
                {"chat_template": text} if name == TEMPLATE else limits.parsed_json(text, file)
            )
        except Refused:
            raise
        except (OSError, ValueError, TypeError):
            raise Refused(f"{file} is damaged: copy or download it again") from None
    return settings


def attach(tokenizer: Any, settings: Mapping[str, Any]) -> None:
    """Gives a tokenizer the attributes `chat_template`, `special_tokens_map` and `tokenizer_config`."""
    listed = settings.get("added_tokens_decoder", {})
    for number, token in sorted((int(number), token) for number, token in listed.items()):
        if (
            tokenizer.id_to_token(number) is None
        ):  # transformers adds those that tokenizer.json lacks
            add = tokenizer.add_special_tokens if token.get("special") else tokenizer.add_tokens
            add([token["content"]])
            if tokenizer.token_to_id(token["content"]) != number:
                raise Refused(
                    f"{FILE} gives {token['content']!r} the number {number}: expected the next one of the "
                    "vocabulary; save the tokenizer again with transformers"
                )
    template = settings.get("chat_template")
    if isinstance(template, list):
        template = {each["name"]: each["template"] for each in template}
    named = {name: settings[name] for name in NAMES if settings.get(name)}
    tokenizer.chat_template = template
    tokenizer.special_tokens_map = {
        name: token["content"] if isinstance(token, dict) else token
        for name, token in named.items()
    }
    tokenizer.tokenizer_config = {name: x for name, x in settings.items() if name not in DROPPED}


def split_like_transformers(tokenizer: Any) -> None:
    """Makes a tokenizer split texts as version 5 of transformers does for the class that its settings name.

    Two classes there replace a part of tokenizer.json. For SmolLM2 this changes the tokens of white space
    before a digit. A model must be trained on the tokens that it will get later.
    """
    from tokenizers import pre_tokenizers

    settings = tokenizer.tokenizer_config
    kind, has_space = str(settings.get("tokenizer_class")), settings.get("add_prefix_space")
    if kind.removesuffix("Fast") == "GPT2Tokenizer":
        tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=bool(has_space))
    elif kind.removesuffix("Fast") == "LlamaTokenizer" and getattr(
        tokenizer.model, "byte_fallback", False
    ):
        scheme = "never" if has_space is False else "always" if settings.get("legacy") else "first"
        tokenizer.normalizer = None
        tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme=scheme, split=False)


def special_tokens(tokenizer: Any) -> dict[str, str]:
    """The texts of the special tokens, by the names under which a chat template uses them."""
    named = getattr(tokenizer, "special_tokens_map", {})
    return {name: str(named[name]) for name in NAMES if name in named}


def to_save(tokenizer: Any, *, is_gpt: bool) -> dict[str, Any]:
    """The tokenizer_config.json of a tokenizer; empty if transformers opens it without one."""
    settings = {**getattr(tokenizer, "tokenizer_config", {}), **special_tokens(tokenizer)}
    settings.pop("chat_template", None)
    if isinstance(template := getattr(tokenizer, "chat_template", None), Mapping):
        template = [{"name": name, "template": text} for name, text in template.items()]
    if template:
        settings["chat_template"] = template
    # Without a class, transformers takes that of the model's family, which may split texts in another way.
    return settings if is_gpt else {"tokenizer_class": "PreTrainedTokenizerFast", **settings}
