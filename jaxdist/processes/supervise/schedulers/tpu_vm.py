"""TPU VM: a gcloud command that starts a run on all hosts."""

import shlex
from collections.abc import Sequence

from jaxdist.processes.supervise.schedulers.job import JobSpec, program

USES = ("name", "zone", "slices")
SUBMIT = "sh"
CHECKOUT = "jaxdist-checkout"


def text(command: Sequence[str], job: JobSpec) -> str:
    """The command that starts a run on all hosts of a TPU VM; `examples/tpu_vm.py` creates the VM.

    Several slices are the nodes of one queued resource, whose name is that of the job.

    Example:
      >>> print(text(["train", "a b.py"], JobSpec("demo", zone="here")))
      gcloud compute tpus tpu-vm ssh demo --zone=here --worker=all
        '--command=cd jaxdist-checkout && . .venv/bin/activate && jaxdist train '"'"'a b.py'"'"''
    """
    inside = f"cd {CHECKOUT} && . .venv/bin/activate && {shlex.join(program(command))}"
    kind, hosts = "tpu-vm", ["--worker=all"]
    if job.slices > 1:
        # By default gcloud waits for 64 hosts to finish before it starts the next ones.
        kind, hosts = "queued-resources", ["--node=all", "--worker=all", "--batch-size=all"]
    ssh = ["gcloud", "compute", "tpus", kind, "ssh", job.name, f"--zone={job.zone}"]
    return shlex.join([*ssh, *hosts, f"--command={inside}"])
