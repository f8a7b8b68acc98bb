"""jaxdist launch: trains in several processes on this host, or prints the job for another site."""

import sys
from collections.abc import Sequence
from typing import Annotated, Any

from jaxdist.cli import printing, train
from jaxdist.cli.types import SITE
from jaxdist.run import command_line
from jaxdist.supervise import sites


def run(
    command: tuple[str, ...],
    /,
    *,
    processes: int | None = None,
    devices_per_process: int | None = None,
    max_restarts: int | None = None,
    on: Annotated[str | None, SITE] = None,
    dry_run: bool = False,
    name: str | None = None,
    zone: str | None = None,
    image: str | None = None,
    topology: str | None = None,
    accelerator: str | None = None,
    chips: int | None = None,
    min: int | None = None,
    max: int | None = None,
    address: str | None = None,
) -> int:
    """Train in several processes on this host, and restart them.

    Args:
      command: -- train CONFIG ...
      processes: the number of processes; default 2, with --max its value
      devices_per_process: simulated CPU devices per process; default 1
      max_restarts: how many failures in a row, without a new checkpoint, end the job; default 3
      on: print the job for another site
      dry_run: only print the command or the manifest
      name: with --on: the name of the job, or of the TPU VM
      zone: with --on tpu-vm: the zone
      image: with --on gke-jobset: the container image
      topology: with --on gke-jobset: the topology of a TPU slice, as 4x4
      accelerator: with --topology: the accelerator label of the nodes
      chips: with --topology: chips per host; default 4
      min: go on with fewer processes, down to this number; more launchers with the same --workdir, also on
        other hosts, may join at any time
      max: with --min: the most processes that the run uses; default --processes
      address: with --min: the name or address of this host for the others; default its host name

    Returns:
      The exit code.
    """
    from jaxdist.supervise import elastic, launch, sizes

    if command[:1] != ("train",):
        printing.refuse("jaxdist launch --processes 2 -- train CONFIG ...: expected train after --")
    # Only the options that the user has written: jaxdist/supervise/sites checks which of them a site uses.
    options = {
        "processes": processes,
        "devices_per_process": devices_per_process,
        "max_restarts": max_restarts,
        "name": name,
        "zone": zone,
        "image": image,
        "topology": topology,
        "accelerator": accelerator,
        "chips": chips,
        "min": min,
        "max": max,
        "address": address,
    }
    written = {option: value for option, value in sorted(options.items()) if value is not None}
    if on:
        if not dry_run:
            printing.refuse(f"--on {on} prints what to run elsewhere: write --on {on} --dry-run")
        # Checks the command without its URLs, whose packages are needed on the other site only.
        _arguments([word.replace("://", "/") for word in command])
        print(sites.text(on, command, written))
        for line in sites.remarks(on, command, written):
            print(f"jaxdist: {line}", file=sys.stderr)
        return 0
    if dry_run:
        printing.refuse("--dry-run is only for other sites: write --on slurm --dry-run")
    sites.check_used(sites.HERE, written)
    size = None
    if min is not None or max is not None:
        size = sizes.size_of(min, max, processes, devices_per_process)
    elif address is not None:
        printing.refuse(f"--address {address} is for several launchers: write --min 1 --max 2")
    arguments = _arguments(command)
    folder = train.folder_of(arguments["config"], arguments["workdir"])
    if size is None:
        return launch.launch(command, folder, **written)
    restarts = 3 if max_restarts is None else max_restarts
    return elastic.run(command, folder, size, max_restarts=restarts, address=address or "")


def _arguments(command: Sequence[str]) -> dict[str, Any]:
    """Parses the arguments of `train`, so that invalid ones are refused before any process starts."""
    words = command[1:]
    return command_line.read_with_config(train.run, words, program="jaxdist train").arguments
