"""Rewrites the flags in a message of `jaxdist compare` as the keyword arguments of `jd.compare`."""

import contextlib
import re
from collections.abc import Iterator

from jaxdist.errors import Refused
from jaxdist.run.reports.request import Request

FLAGS = "|".join(name.replace("_", "-") for name in Request._fields)
FLAG = re.compile(rf"--({FLAGS}) (\S+?)(?=[:;,]?(?:\s|$))")
NUMBER = r"-?[\d.]+(?:e[-+]?\d+)?"


@contextlib.contextmanager
def naming_keywords() -> Iterator[None]:
    """A context in which a `Refused` names keyword arguments in place of flags."""
    try:
        yield
    except Refused as error:
        error.args = (as_keywords(str(error)),)
        raise


def as_keywords(message: str) -> str:
    """The message with `name=value` in place of `--name value`.

    >>> print(as_keywords("--ylim 1,0: write --ylim 0.9,1 or --network wifi --step-seconds 0.01"))
    ylim=(1, 0): write ylim=(0.9, 1) or network='wifi', step_seconds=0.01
    """

    def spell(match: re.Match[str]) -> str:
        name = match[1].replace("-", "_")
        value = repr(match[2])
        if name in ("width", "step_seconds"):
            value = match[2]
        elif name in ("xlim", "ylim") and re.fullmatch(f"{NUMBER},{NUMBER}", match[2]):
            value = f"({match[2].replace(',', ', ')})"
        elif name == "name" and "=" in match[2]:
            old, _, new = match[2].partition("=")
            value = repr({old: new})
        is_followed = message.startswith(" --", match.end())
        return f"{name}={value}{',' if is_followed else ''}"

    return FLAG.sub(spell, message).replace("--one-by-one", "with one_by_one=True")
