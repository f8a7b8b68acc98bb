"""TPU VM: a gcloud command that starts a run on all hosts."""

import shlex
from collections.abc import Sequence

from jaxdist.supervise.schedulers.job import JobSpec, program

USES = ("name", "zone")
SUBMIT = "sh"
CHECKOUT = "jaxdist-checkout"


def text(command: Sequence[str], job: JobSpec) -> str:
    """The command that starts a run on all hosts of a TPU VM; `examples/tpu_vm.py` creates the VM.

    Example:
      >>> print(text(["train", "a b.py"], JobSpec("demo", zone="here")))
      gcloud compute tpus tpu-vm ssh demo --zone=here --worker=all
        '--command=cd jaxdist-checkout && . .venv/bin/activate && jaxdist train '"'"'a b.py'"'"''
    """
    inside = f"cd {CHECKOUT} && . .venv/bin/activate && {shlex.join(program(command))}"
    ssh = ["gcloud", "compute", "tpus", "tpu-vm", "ssh", job.name, f"--zone={job.zone}"]
    return shlex.join([*ssh, "--worker=all", f"--command={inside}"])
