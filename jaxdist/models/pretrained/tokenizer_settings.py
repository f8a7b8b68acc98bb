"""What transformers stores beside a tokenizer: its chat template, and the names of its special tokens.

A `tokenizers.Tokenizer` has no place for them. They become attributes of it, with the names that they have in
a tokenizer of transformers, so that both kinds can be passed to the same functions.
"""

import hashlib
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jaxdist import limits
from jaxdist.errors import Refused
from jaxdist.models.pretrained import hub

FILE, TEMPLATE, SPECIAL = "tokenizer_config.json", "chat_template.jinja", "special_tokens_map.json"
TEMPLATES, LISTED = "additional_chat_templates", "added_tokens_decoder"
FILES = FILE, TEMPLATE, SPECIAL, hub.ADDED
NAMES = "bos_token", "eos_token", "unk_token", "sep_token", "pad_token", "cls_token", "mask_token"
# Not copied: code and files that the saved folder does not have.
DROPPED = "auto_map", "tokenizer_file", "vocab_file", "merges_file", "fast_tokenizer_files"
# The classes of transformers 5 that replace a part of tokenizer.json, and texts that show the difference.
GPT2, LLAMA, QWEN = "GPT2Tokenizer", "LlamaTokenizer", "Qwen2Tokenizer"
PROBES = "a  1", " a", "In 2024", "So.\n\nIT'S (so)", "cafe\u0301", "\tif x:\n    y"
QWEN_WORDS = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+"
    r"|\s+(?!\S)|\s+"
)


def plain(tokenizer: Any) -> Any:
    """The `tokenizers.Tokenizer` inside a fast tokenizer of transformers."""
    return getattr(tokenizer, "backend_tokenizer", tokenizer)


def in_folder(folder: Path) -> dict[str, Any]:
    """The content of a tokenizer_config.json, completed by the files beside it."""
    settings, special, added = (_content(folder / x) or {} for x in (FILE, SPECIAL, hub.ADDED))
    if LISTED in settings:
        settings = special | settings
    else:  # only then does transformers prefer the two older files
        listed = {str(number): {"content": token} for token, number in added.items()}
        settings |= special | ({LISTED: listed} if listed else {})
    files = {"default": folder / TEMPLATE} | {
        x.stem: x for x in sorted(folder.glob(f"{TEMPLATES}/*.jinja"))
    }
    if named := {name: _content(file) for name, file in files.items() if file.exists()}:
        settings["chat_template"] = named["default"] if [*named] == ["default"] else named
    return settings


def _content(file: Path) -> Any:
    """The options in a JSON file, or the text of a template; None if there is no such file."""
    if not file.exists():
        return None
    try:
        text = limits.file_bytes(file, limits.SMALL_FILE_BYTES).decode()
        return text if file.suffix == ".jinja" else {**limits.parsed_json(text, file)}
    except Refused:
        raise
    except OSError, ValueError, TypeError:
        raise Refused(f"{file} is damaged: copy or download it again") from None


def templates(settings: Mapping[str, Any]) -> Any:
    """The chat template in some settings, a dict of several by their names, or None."""
    template = settings.get("chat_template")
    return {x["name"]: x["template"] for x in template} if isinstance(template, list) else template


def attach(tokenizer: Any, settings: Mapping[str, Any]) -> None:
    """Gives a tokenizer the attributes `chat_template`, `special_tokens_map` and `tokenizer_config`."""
    listed, dropped = settings.get(LISTED, {}), {*DROPPED, LISTED}
    for number, token in sorted((int(number), token) for number, token in listed.items()):
        if tokenizer.id_to_token(number) is None:
            dropped.discard(LISTED)  # transformers adds the tokens that tokenizer.json lacks
            add = tokenizer.add_special_tokens if token.get("special") else tokenizer.add_tokens
            add([token["content"]])
            if tokenizer.token_to_id(token["content"]) != number:
                raise Refused(
                    f"{FILE} gives {token['content']!r} the number {number}: expected the next one of the "
                    "vocabulary; save the tokenizer again with transformers"
                )
    named = {name: settings[name] for name in NAMES if settings.get(name)}
    tokenizer.chat_template = templates(settings)
    tokenizer.special_tokens_map = {
        name: token["content"] if isinstance(token, dict) else token
        for name, token in named.items()
    }
    tokenizer.tokenizer_config = {name: x for name, x in settings.items() if name not in dropped}


def completed(tokenizer: Any, settings: Mapping[str, Any], model_type: str | None = None) -> Any:
    """Applies the settings to a tokenizer that has just been read from its file."""
    attach(tokenizer, settings)
    if model_type in (
        "llama",
        "qwen2",
        "qwen3",
    ):  # Mistral follows the file, whatever its class is.
        _split_like_transformers(tokenizer, settings)
    tokenizer.loaded_digest = _digest(tokenizer.to_str())
    return tokenizer


def copy_of(tokenizer: Any) -> Any:
    """A `tokenizers.Tokenizer` with the settings and the file of a tokenizer of either kind."""
    copy, settings = hub.tokenizer_of(plain(tokenizer).to_str()), to_save(tokenizer, is_gpt=True)
    copy.no_truncation()
    copy.no_padding()
    completed(copy, settings)
    copy.file_text, copy.tokenizer_config = file_of(tokenizer), settings
    return copy


def file_of(tokenizer: Any) -> str:
    """The tokenizer.json to save: the one that was loaded, unless the user has changed the tokenizer."""
    text = plain(tokenizer).to_str()
    is_unchanged = getattr(tokenizer, "loaded_digest", None) == _digest(text)
    return getattr(tokenizer, "file_text", text) if is_unchanged else text


def _digest(text: str) -> bytes:
    return hashlib.sha256(text.encode()).digest()


def _class_of(settings: Mapping[str, Any]) -> str:
    return str(settings.get("tokenizer_class")).removesuffix("Fast")


def difference(tokenizer: Any, *, is_gpt: bool) -> str:
    """A log message if transformers would split texts differently from the saved file; otherwise empty."""
    settings = {"tokenizer_class": GPT2, **to_save(tokenizer, is_gpt=is_gpt)}
    if settings.get("split_special_tokens"):
        return f"transformers follows split_special_tokens of {FILE}; the training keeps these tokens whole"
    further = (x for x in settings.get("additional_special_tokens") or () if isinstance(x, str))
    if lacking := [x for x in further if plain(tokenizer).token_to_id(x) is None]:
        return f"transformers adds the token {lacking[0]!r} of {FILE}; the training follows {hub.TOKENIZER}"
    if (kind := _class_of(settings)) not in (GPT2, LLAMA, QWEN):
        return ""

    def split(each: Any) -> list[list[int]]:
        return [each.encode(text, add_special_tokens=False).ids for text in PROBES]

    of_file = split(other := hub.tokenizer_of(file_of(tokenizer)))
    _split_like_transformers(other, settings)
    theirs = split(other)
    if not (texts := [text for text, x, y in zip(PROBES, of_file, theirs, strict=True) if x != y]):
        return ""
    followed = "transformers" if split(plain(tokenizer)) == theirs else "the file"
    return (
        f"{kind} of transformers 5 splits texts such as {texts[0]!r} differently from {hub.TOKENIZER}; the "
        f"training follows {followed}"
    )


def _split_like_transformers(tokenizer: Any, settings: Mapping[str, Any]) -> None:
    """Makes a tokenizer split texts as version 5 of transformers does for the class that its settings name.

    For SmolLM2 this changes the tokens of white space before a digit. A model must be trained on the tokens
    that it will get later.
    """
    from tokenizers import Regex, normalizers, pre_tokenizers

    kind, has_space = _class_of(settings), settings.get("add_prefix_space")
    if kind == GPT2:
        tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=bool(has_space))
    elif kind == QWEN:
        words = pre_tokenizers.Split(Regex(QWEN_WORDS), "isolated")
        as_bytes = pre_tokenizers.ByteLevel(add_prefix_space=bool(has_space), use_regex=False)
        tokenizer.normalizer = normalizers.NFC()
        tokenizer.pre_tokenizer = pre_tokenizers.Sequence([words, as_bytes])
    elif kind == LLAMA and getattr(tokenizer.model, "byte_fallback", False):
        scheme = "never" if has_space is False else "always" if settings.get("legacy") else "first"
        tokenizer.normalizer = None
        tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme=scheme, split=False)


def suits_qwen2(tokenizer: Any) -> bool:
    """Whether a tokenizer names or equals the class that transformers gives every model of the type qwen2."""
    if _class_of(getattr(tokenizer, "tokenizer_config", {})) == QWEN:
        return True
    parts = json.loads(plain(tokenizer).to_str())
    steps = (parts["pre_tokenizer"] or {}).get("pretokenizers", [{}])
    return (
        parts["model"]["type"] == "BPE"
        and parts["normalizer"] == {"type": "NFC"}
        and [step.get("type") for step in steps] == ["Split", "ByteLevel"]
        and steps[0]["pattern"] == {"Regex": QWEN_WORDS}
    )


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


def list_added_tokens(tokenizer: Any) -> dict[str, dict[str, Any]]:
    """The tokens that were added to a vocabulary, by their number, as tokenizer_config.json lists them."""
    fields = ("content", "lstrip", "normalized", "rstrip", "single_word", "special")
    return {
        str(number): {name: getattr(token, name) for name in fields}
        for number, token in sorted(plain(tokenizer).get_added_tokens_decoder().items())
    }
