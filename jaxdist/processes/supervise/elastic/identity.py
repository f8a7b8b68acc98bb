"""What all launchers of an elastic job must have in common, so that a launcher of another job is rejected."""

import contextlib
import hashlib
import json
from collections.abc import Sequence

from jaxdist.processes.lifecycle import heartbeats
from jaxdist.storage import home
from jaxdist.utils.package_versions import versions

# These options may name the same thing differently on another host, or matter only at the start.
OF_HOST = ("--workdir", "--resume", "--init-from", "--init-config", "--init-from-step")
UNSET = "not given"


def of(command: Sequence[str], config: str) -> str:
    """Returns a launcher's identity as JSON: its `train` options, config checksum and package versions."""
    options: dict[str, str] = {}
    name = ""
    for word in command[1:]:
        if word.startswith("--"):
            name, _, value = word.partition("=")
            name = name.replace("_", "-")
            options[name] = value
        elif name and word != config:
            options[name] = f"{options[name]} {word}".lstrip()
    facts = {name: value or "given" for name, value in options.items() if name not in OF_HOST}
    with contextlib.suppress(OSError):  # The processes will report what is wrong with the config.
        text = home.expanded(config).read_bytes().replace(b"\r\n", b"\n")
        facts["the checksum of the config"] = hashlib.sha256(text).hexdigest()[:8]
    return json.dumps({**facts, **versions()})


def differences(mine: str, theirs: str) -> str:
    """Describes how two identities differ. Empty if they match or an older release wrote no identity.

    >>> differences(of(["train", "c.py", "--seed=1"], "c.py"), of(["train", "c.py"], "c.py"))
    '--seed is not given there and 1 here'
    """
    ours, other = heartbeats.record(mine), heartbeats.record(theirs)
    names = (
        [name for name in {**ours, **other} if ours.get(name) != other.get(name)]
        if ours and other
        else []
    )
    return ", ".join(
        f"{x} is {other.get(x, UNSET)} there and {ours.get(x, UNSET)} here" for x in names
    )
