"""Google Kubernetes Engine: a JobSet manifest."""

import json
from collections.abc import Sequence
from typing import Any

from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import protocol
from jaxdist.processes.supervise.schedulers import pod_options
from jaxdist.processes.supervise.schedulers.job import (
    FINAL,
    PORT,
    JobSpec,
    check_chips,
    check_first_attempt,
    check_name,
    make_host_command,
)

USES = ("name", "processes", "max_restarts", "image", "topology", "accelerator", "chips")
USES += ("gpus_per_node", "cpus_per_task", "mem", "slices")
USES += ("volume", "service_account", "env", "secret")
SUBMIT = "kubectl apply -f -"
GRACE_SECONDS = 120  # The time between SIGTERM and SIGKILL, in which a run saves.
# The node labels of GPUs by their usual names; a100 is the one with 40 GB.
GPU_LABELS = {
    "t4": "nvidia-tesla-t4",
    "v100": "nvidia-tesla-v100",
    "l4": "nvidia-l4",
    "a100": "nvidia-tesla-a100",
    "a100-40gb": "nvidia-tesla-a100",
    "a100-80gb": "nvidia-a100-80gb",
    "h100": "nvidia-h100-80gb",
    "h200": "nvidia-h200-141gb",
    "b200": "nvidia-b200",
}
# The number of dimensions of a topology, by the node label of the TPU.
DIMENSIONS = {
    "tpu-v5-lite-podslice": 2,
    "tpu-v6e-slice": 2,
    "tpu-v4-podslice": 3,
    "tpu-v5p-slice": 3,
    "tpu7x": 3,
}
# All topologies of the TPUs with two dimensions.
FLAT_TOPOLOGIES = ("1x1", "2x2", "2x4", "4x4", "4x8", "8x8", "8x16", "16x16")


def render_script(command: Sequence[str], job: JobSpec) -> str:
    """A JobSet manifest for `kubectl apply -f -`, in JSON, which is valid YAML. All pods restart together.

    Neither exit code 75 nor a preempted pod counts as a restart. This needs a JobSet release of September
    2025 or newer, for `onJobFailureMessagePatterns`.

    On TPU nodes JAX finds the coordinator from GKE's variables; on other nodes from the names of the pods.

    Raises:
      Refused: `--resume never`, because a pod does not know whether it was restarted; or the topology does
        not match the number of hosts and chips, or the accelerator; or GKE has no such GPU.
    """
    check_first_attempt(command)
    _check_topology(job)
    check_chips(job)
    if job.slices > 1 and job.processes == 1:
        raise Refused(
            f"--slices {job.slices} with --topology {job.topology}, which has one host: GKE joins only "
            "slices of several hosts; write a larger topology"
        )

    name = check_name(job.name)
    metadata: dict[str, object] = {"name": name}
    if job.topology and job.processes > 1:
        # A slice of several hosts is one node pool, and the pods of a job must not be spread over two.
        metadata["annotations"] = {
            "alpha.jobset.sigs.k8s.io/exclusive-topology": "cloud.google.com/gke-nodepool"
        }

    workers = {
        "name": "workers",
        "replicas": job.slices,
        "template": {"spec": _make_job_spec(command, job, name)},
    }
    manifest = {
        "apiVersion": "jobset.x-k8s.io/v1alpha2",
        "kind": "JobSet",
        "metadata": metadata,
        "spec": {
            "network": {"enableDNSHostnames": True, "subdomain": name},
            "failurePolicy": _make_failure_policy(job.max_restarts),
            "replicatedJobs": [workers],
        },
    }
    return json.dumps(manifest, indent=2)


def _make_failure_policy(max_restarts: int) -> dict[str, object]:
    # Matches the message of Kubernetes: "failed with exit code 75 matching FailJob rule at index 1".
    restart_rule = {
        "name": "goesOn",
        "action": "RestartJobSetAndIgnoreMaxRestarts",
        "onJobFailureReasons": ["PodFailurePolicy"],
        "onJobFailureMessagePatterns": [
            f"exit code {protocol.RESTART} |has condition DisruptionTarget "
        ],
    }
    refusal_rule = {
        "name": "refused",
        "action": "FailJobSet",
        "onJobFailureReasons": ["PodFailurePolicy"],
    }
    return {"maxRestarts": max_restarts, "rules": [restart_rule, refusal_rule]}


def _check_topology(job: JobSpec) -> None:
    """Rejects a topology that the accelerator does not have. Unknown accelerators may be newer ones."""
    if not job.topology:
        return
    if not job.accelerator.startswith("tpu"):
        raise Refused(
            f"--accelerator {job.accelerator} is not GKE's label of a TPU; write one of "
            f"{', '.join(DIMENSIONS)}"
        )
    count = DIMENSIONS.get(job.accelerator)
    if count and count != len(job.topology.split("x")):
        others = [name for name, n in DIMENSIONS.items() if n != count]
        raise Refused(
            f"--topology {job.topology} does not fit --accelerator {job.accelerator}, whose topologies have "
            f"{count} dimensions; write --topology {'x'.join('4' * count)}, or --accelerator {others[1]}"
        )
    if count == 2 and job.topology not in FLAT_TOPOLOGIES:
        raise Refused(
            f"--topology {job.topology} does not exist for --accelerator {job.accelerator}; write one of "
            f"{', '.join(FLAT_TOPOLOGIES)}"
        )
    if count == 3 and job.chips != 4:
        raise Refused(
            f"--chips {job.chips}: a host of {job.accelerator} has 4 chips; write --chips 4"
        )


def _find_gpu_label(kind: str) -> str:
    if kind.lower() not in GPU_LABELS and not kind.startswith("nvidia-"):
        raise Refused(
            f"--gpus-per-node names the GPU {kind!r}: expected a node label of GKE, such as nvidia-l4, or "
            f"one of {', '.join(GPU_LABELS)}; write --gpus-per-node h100:8"
        )
    return GPU_LABELS.get(kind.lower(), kind)


def _make_job_spec(command: Sequence[str], job: JobSpec, name: str) -> dict[str, object]:
    """A job with one pod per host. A pod that fails ends the job, and so the whole JobSet."""
    # All rules fail the job. The failure policy of the JobSet restarts it after exit code 75 and after a
    # preemption, while a rejected request is final.
    rules: list[dict[str, object]] = [
        {
            "action": "FailJob",
            "onExitCodes": {"containerName": "jaxdist", "operator": "In", "values": codes},
        }
        for codes in (list(FINAL), [protocol.RESTART])
    ]
    rules.append(
        {"action": "FailJob", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]}
    )
    return {
        "parallelism": job.processes,
        "completions": job.processes,
        "completionMode": "Indexed",
        "backoffLimit": 0,
        "podFailurePolicy": {"rules": rules},
        "template": {"spec": _make_pod_spec(command, job, name)},
    }


def _make_pod_spec(command: Sequence[str], job: JobSpec, name: str) -> dict[str, object]:
    container: dict[str, Any] = {
        "name": "jaxdist",
        "image": job.image,
        "command": [*map(pod_options.escape_dollars, make_host_command(command))],
        "ports": [{"containerPort": PORT}],
        "resources": _make_resources(job),
    }
    pod: dict[str, Any] = {
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": GRACE_SECONDS,
        "containers": [container],
    }
    if job.topology:
        pod["nodeSelector"] = {
            "cloud.google.com/gke-tpu-accelerator": job.accelerator,
            "cloud.google.com/gke-tpu-topology": job.topology,
        }
    if job.gpus:
        # NCCL sends through shared memory, of which a container has 64 MB otherwise.
        pod["volumes"] = [{"name": "shm", "emptyDir": {"medium": "Memory"}}]
        container["volumeMounts"] = [{"name": "shm", "mountPath": "/dev/shm"}]
        kind, _, _ = job.gpus_per_node.rpartition(":")
        if kind:
            pod["nodeSelector"] = {"cloud.google.com/gke-accelerator": _find_gpu_label(kind)}

    restarter = {"name": protocol.RESTARTER, "value": "gke-jobset"}
    container["env"] = [restarter, *_make_cluster_variables(job, name)]
    pod_options.add_pod_options(pod, job)
    return pod


def _make_resources(job: JobSpec) -> dict[str, object]:
    """The resource requests of a pod. They are not limits, so the pod may use what its node has left."""
    limits = {}
    if job.topology:
        limits["google.com/tpu"] = job.chips
    elif job.gpus:
        limits["nvidia.com/gpu"] = job.gpus

    requests = {}
    if job.cpus_per_task:
        requests["cpu"] = job.cpus_per_task
    if job.mem:
        requests["memory"] = f"{job.mem}i"  # SLURM's 64G is 64Gi in Kubernetes.
    return {"limits": limits, "requests": requests}


def _make_cluster_variables(job: JobSpec, name: str) -> list[dict[str, object]]:
    """Variables by which the pods find each other on nodes without a TPU slice."""
    if job.topology:
        # Otherwise a single pod of an Indexed Job may be rejected, because it cannot know that there are no
        # others.
        return [{"name": protocol.PROCESS_COUNT, "value": "1"}] if job.processes == 1 else []
    index = "metadata.annotations['batch.kubernetes.io/job-completion-index']"
    return [
        {"name": protocol.COORDINATOR_ADDRESS, "value": f"{name}-workers-0-0.{name}:{PORT}"},
        {"name": protocol.PROCESS_COUNT, "value": str(job.processes)},
        {"name": protocol.PROCESS_ID, "valueFrom": {"fieldRef": {"fieldPath": index}}},
    ]
