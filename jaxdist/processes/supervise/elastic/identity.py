"""What all launchers of an elastic job must have in common, so that a launcher of another job is rejected."""

import contextlib
import hashlib
import json
from collections.abc import Sequence

from jaxdist.processes.lifecycle import heartbeats
from jaxdist.storage import home
from jaxdist.utils.package_versions import versions

# These options may name the same thing differently on another host, or matter only at the start.
HOST_OPTIONS = ("--workdir", "--resume", "--init-from", "--init-config", "--init-from-step")
UNSET = "not given"


def compute_identity(command: Sequence[str], config: str) -> str:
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

    facts = {name: value or "given" for name, value in options.items() if name not in HOST_OPTIONS}
    with contextlib.suppress(OSError):  # The processes will report what is wrong with the config.
        text = home.expand_home(config).read_bytes().replace(b"\r\n", b"\n")
        facts["the checksum of the config"] = hashlib.sha256(text).hexdigest()[:8]
    return json.dumps({**facts, **versions()})


def describe_differences(local_identity: str, remote_identity: str) -> str:
    """Describes how two identities differ. Empty if they match or an older release wrote no identity.

    >>> seeded = compute_identity(["train", "c.py", "--seed=1"], "c.py")
    >>> describe_differences(seeded, compute_identity(["train", "c.py"], "c.py"))
    '--seed is not given there and 1 here'
    """
    local_facts = heartbeats.parse_record(local_identity)
    remote_facts = heartbeats.parse_record(remote_identity)
    if not local_facts or not remote_facts:
        return ""

    return ", ".join(
        f"{name} is {remote_facts.get(name, UNSET)} there and {local_facts.get(name, UNSET)} here"
        for name in {**local_facts, **remote_facts}
        if local_facts.get(name) != remote_facts.get(name)
    )
