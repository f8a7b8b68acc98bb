"""Imports the packages of the extra `privacy` when they are needed, because that takes seconds."""

from typing import Any

from jaxdist.errors import Refused


def jax_privacy() -> Any:
    """That package, which imports `dp_accounting` too."""
    try:
        import jax_privacy
    except ModuleNotFoundError as error:
        raise Refused(
            f"jd.DPSGD needs the package {error.name}; run pip install 'jaxdist[privacy]'"
        ) from None
    return jax_privacy
