"""Rejects a config.json with values that jaxdist's models do not implement."""

from collections.abc import Mapping
from typing import Any

from jaxdist.errors import Refused


def check(config: Mapping[str, Any], known: Mapping[str, tuple[Any, ...]], *, model: str) -> None:
    """Compares a config.json with the values that a model can have.

    Args:
      config: the config.json.
      known: the allowed values of each option; the first one is its default.
      model: the name of the model, for the message.

    Raises:
      Refused: names the value, and the one to expect.

    Example:
      >>> check({"activation": "relu"}, {"activation": ("gelu",), "bias": (True,)}, model="GPT-2")
      Traceback (most recent call last):
      jaxdist.Refused: activation='relu' in config.json: expected 'gelu', as in GPT-2
    """
    for name, values in known.items():
        if config.get(name, values[0]) not in values:
            raise Refused(
                f"{name}={config[name]!r} in config.json: expected {values[0]!r}, as in {model}"
            )
