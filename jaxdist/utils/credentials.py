"""Replaces passwords and tokens in options, URLs and texts by a mark, before they are stored or shown."""

import itertools
import re
from collections.abc import Sequence
from typing import Any

MARK = "<secret>"
# An option holds a secret if its name ends like the first pattern of a pair, and its value is the second.
SECRET_OPTIONS = (
    (r"passw(or)?d|passphrase|pwd|(db|user)_pass|secret|(api|access|secret|private)_?key", r".+"),
    (r"token|auth|authorization", r"(Bearer |Basic )?[^\s<>\[\]]{6,}"),
    (r"[a-z]+_key", r"(?=(\D*\d){3})[\w+=-]{20,}"),
)
TOKENIZER_OPTION = re.compile(
    r"(^|_)(begin|bos|cls|end|eos|mask|pad|sep|special|start|stop|unk)_token$"
)
# In URLs and connection strings, the first group of each pattern stays, and the rest is a secret.
URL_SECRETS = (
    re.compile(r"(://[^\s/:@]*:)(?!\d+/)[^\s'\"]+(?=@)"),  # Digits before a slash are a port.
    re.compile(
        r"((?:;|\b(?:host|user|dbname)=\S*[^\s,] +)(?:password|pwd)=)[^\s;'\"]+", re.IGNORECASE
    ),
    re.compile(r"(https?://)[^\s/:@]+(?=@)"),
    re.compile(
        r"([?&][\w-]*(?:token|sig|signature|key|password|secret)=)[^\s&#'\"]+", re.IGNORECASE
    ),
)
# A text in quotes with its name, as in `token: str = "abc"`, `token='abc'` or `"token": "abc"`.
ASSIGNMENT = re.compile(r"""\b(\w+)(["']?(?:: [\w |.]+ =| ?[=:]) ?(["']))([^"'\n]+)\3""")


def is_secret(name: str, value: str) -> bool:
    """Whether an option holds a password or a token.

    >>> is_secret("hf-token", "hf_abcdef"), is_secret("pad_token", "padding"), is_secret("label_key", "y")
    (True, False, False)
    """
    name = re.sub(r"[-.]", "_", name.lower())
    return not TOKENIZER_OPTION.search(name) and any(
        re.search(rf"(^|_)({ending})$", name) and re.fullmatch(pattern, value)
        for ending, pattern in SECRET_OPTIONS
    )


def conceal_text(text: str) -> str:
    """Hides the secrets in the URLs of a text, and those that it assigns to a name.

    >>> conceal_text('connect("mysql://ada:pa55@db/visits", token="abcdef")')
    'connect("mysql://ada:<secret>@db/visits", token="<secret>")'
    """

    def conceal_assignment(match: re.Match[str]) -> str:
        name, middle, quote, value = match.groups()
        return f"{name}{middle}{MARK}{quote}" if is_secret(name, value) else match[0]

    for pattern in URL_SECRETS:
        text = pattern.sub(rf"\1{MARK}", text)
    return ASSIGNMENT.sub(conceal_assignment, text)


def conceal(value: Any, name: str = "") -> Any:
    """Hides the secrets in JSON, such as the options of a config.

    >>> conceal({"db": {"user": "ada", "password": "pa55"}, "files": ["https://host/a?sig=x1"]})
    {'db': {'user': 'ada', 'password': '<secret>'}, 'files': ['https://host/a?sig=<secret>']}
    """
    if isinstance(value, dict):
        return {key: conceal(item, str(key)) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [conceal(item, name) for item in value]
    if isinstance(value, str):
        return MARK if is_secret(name, value) else conceal_text(value)
    return value


def conceal_words(words: Sequence[str]) -> list[str]:
    """Hides the secrets in a command line.

    >>> conceal_words(["--token", "abcdef", "--password=pa55", "--steps", "100000"])
    ['--token', '<secret>', '--password=<secret>', '--steps', '100000']
    """
    concealed = []
    for previous, word in itertools.pairwise(["", *words]):
        flag, equals, value = word.partition("=")
        if flag.startswith("--"):
            concealed.append(flag + equals + conceal(value, flag))
        else:
            is_value = previous.startswith("--") and "=" not in previous
            concealed.append(conceal(word, previous if is_value else ""))
    return concealed
