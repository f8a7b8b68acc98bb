"""TPU VM: a gcloud command that starts a run on all hosts."""

import shlex
from collections.abc import Sequence

from jaxdist.processes.supervise.schedulers.job import JobSpec, make_host_command

USES = ("env", "name", "zone", "slices")
SUBMIT = "sh"
CHECKOUT = "jaxdist-checkout"


def render_script(command: Sequence[str], job: JobSpec) -> str:
    """The command that starts a run on all hosts of a TPU VM; `examples/tpu_vm.py` creates the VM.

    Several slices are the nodes of one queued resource, whose name is that of the job.

    Example:
      >>> print(render_script(["train", "a b.py"], JobSpec("demo", zone="here")))
      gcloud compute tpus tpu-vm ssh demo --zone=here --worker=all
        '--command=cd jaxdist-checkout && . .venv/bin/activate && jaxdist train '"'"'a b.py'"'"''
    """
    variables = ["env", *job.env] if job.env else []
    host_command = shlex.join([*variables, *make_host_command(command)])
    remote_command = f"cd {CHECKOUT} && . .venv/bin/activate && {host_command}"

    resource_type = "tpu-vm"
    host_options = ["--worker=all"]
    if job.slices > 1:
        resource_type = "queued-resources"
        # By default gcloud waits for 64 hosts to finish before it starts the next ones.
        host_options = ["--node=all", "--worker=all", "--batch-size=all"]

    ssh = ["gcloud", "compute", "tpus", resource_type, "ssh", job.name, f"--zone={job.zone}"]
    return shlex.join([*ssh, *host_options, f"--command={remote_command}"])
