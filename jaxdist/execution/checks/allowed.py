"""The refusals that `allow=` can switch off, by their names."""

from collections.abc import Collection, Sequence

from jaxdist.errors import Refused

REFUSALS = (
    "batch_form",
    "fixed_key",
    "mixing_in_parts",
    "model_state",
    "split_batch",
    "worker_sum",
)


def check_allowed(allow: str | Sequence[str]) -> tuple[str, ...]:
    """The names in `allow=`, sorted."""
    names = allow if isinstance(allow, tuple | list) else (allow,)
    for name in names:
        if name not in REFUSALS:
            raise Refused(f"allow={name!r}: expected one or several of {', '.join(REFUSALS)}")
    return tuple(sorted(map(str, names)))


def refuse_unless_allowed(name: str, message: str, allow: Collection[str]) -> None:
    """Raises `Refused` with the message, unless the user has named this refusal in `allow=`."""
    if name not in allow:
        raise Refused(f"{message}; to train so all the same, write allow={name!r}")
