"""Reads the limits and scales that a user has chosen for the axes of a figure."""

import math
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from jaxdist.errors import Refused

SCALES = ("linear", "log", "symlog")
ALL = ""  # The name under which a setting applies to every plot.

Limits = tuple[float | None, float | None]
NO_LIMITS: Limits = (None, None)


class AxisSettings(NamedTuple):
    """The settings of all horizontal or all vertical axes.

    Attributes:
      letter: x or y.
      limits: by the name of a metric, a cost or an option, or `ALL`. None leaves an end to the data.
      scales: one of `SCALES`, by the same names.
    """

    letter: str
    limits: Mapping[str, Limits] = {}
    scales: Mapping[str, str] = {}

    def get_limits(self, name: str) -> Limits:
        """The limits of one axis."""
        return self.limits.get(name, self.limits.get(ALL, NO_LIMITS))

    def get_scale(self, name: str) -> str:
        """The scale of one axis; empty if the data decide."""
        scale = self.scales.get(name, self.scales.get(ALL, ""))
        return scale or ("linear" if _reaches_zero(self.get_limits(name)) else "")


def read_settings(letter: str, limits: Sequence[str], scales: Sequence[str]) -> AxisSettings:
    """Reads `--ylim [NAME=]LOW,HIGH` and `--yscale [NAME=]SCALE`, or the same for x.

    >>> settings = read_settings("y", ["0.9,", "loss=0.01,1"], ["loss=log"])
    >>> settings.get_limits("test/accuracy"), settings.get_limits("loss"), settings.get_scale("loss")
    ((0.9, None), (0.01, 1.0), 'log')
    """
    limit_texts = _split_names(f"--{letter}lim", limits)
    parsed_limits = {name: _parse_limits(letter, text) for name, text in limit_texts.items()}
    scale_texts = _split_names(f"--{letter}scale", scales)
    for scale in scale_texts.values():
        if scale not in SCALES:
            raise Refused(
                f"--{letter}scale {scale}: expected one of {', '.join(SCALES)}; write --{letter}scale log"
            )

    settings = AxisSettings(letter, parsed_limits, scale_texts)
    for name in (*parsed_limits, *scale_texts):
        if settings.get_scale(name) == "log" and _reaches_zero(settings.get_limits(name)):
            raise Refused(
                f"a logarithmic {letter} axis needs limits above 0: write --{letter}scale symlog, or "
                "other limits"
            )
    return settings


def check_names(settings: AxisSettings, names: Collection[str]) -> None:
    """Rejects a setting for an axis that is not among those with these names."""
    for option, chosen in (("lim", settings.limits), ("scale", settings.scales)):
        for name in chosen:
            if name != ALL and name not in names:
                raise Refused(
                    f"no plot has {name} on its {settings.letter} axis, for which "
                    f"{settings.letter}{option} is given; write one of {', '.join(names)}"
                )


def _split_names(flag: str, texts: Sequence[str]) -> dict[str, str]:
    values = {}
    for text in texts:
        name, _, value = text.rpartition("=")
        if name in values:
            raise Refused(f"{flag} {text}: this axis has a value already; write only one")
        values[name] = value
    return values


def _parse_limits(letter: str, text: str) -> Limits:
    error = Refused(
        f"--{letter}lim {text}: expected a lower and a higher number, of which one may be left out; "
        f"write --{letter}lim 0.9,1"
    )
    try:
        low, high = (float(word) if word.strip() else None for word in text.split(","))
    except ValueError:
        raise error from None
    ends = [end for end in (low, high) if end is not None]
    if not ends or not all(map(math.isfinite, ends)) or sorted(set(ends)) != ends:
        raise error
    return low, high


def _reaches_zero(limits: Limits) -> bool:
    return any(end is not None and end <= 0 for end in limits)
