"""The page of environment variables; a test checks that it names every variable in the source."""

from docstrings import table

from jaxdist.processes.coordinator import START_SECONDS
from jaxdist.processes.lifecycle.watchdog import STALL_SECONDS

# By heading: the meaning of each variable. Names that share a meaning are separated by spaces.
VARIABLES: dict[str, dict[str, str]] = {
    "Settings of jaxdist": {
        "JAXDIST_STALL_TIMEOUT_SECONDS": "How long a process may stay in one phase, such as loading or "
        f"compiling, before it counts as stuck (default: {STALL_SECONDS:.0f}). A run in a single process is "
        "ended for being stuck only if this variable is set.",
        "JAXDIST_START_SECONDS": "How long processes wait for each other at the start (default: "
        f"{START_SECONDS}).",
        "JAXDIST_DATA_PROCESSES": "The number of processes that decode images, tokenize or run your "
        "preprocessing, for each training process. The default is one for each core, and at most 96; the "
        "training processes that `jaxdist launch`, SLURM or MPI starts on one host divide its cores. With "
        "`0` the training process does this work itself. The batches are the same. In these processes, "
        "`OMP_NUM_THREADS`, `OPENBLAS_NUM_THREADS`, `MKL_NUM_THREADS` and `OPENCV_FOR_THREADS_NUM` are 1, "
        "`LOKY_MAX_MEMORY_LEAK_SIZE` has no limit, and `TOKENIZERS_PARALLELISM` is off.",
        "JAXDIST_NO_LIMITS": "`1` lifts the [limits](limits.md) on the size of files and options.",
        "JAXDIST_KEY": "The text of the key that [seals the messages](site_security.md) of "
        "`jd.Joint`, unless it has a `key_file`.",
        "JAXDIST_SECRET_": "With the name of an option appended, as in `JAXDIST_SECRET_HF_TOKEN`: the "
        "password or token of that option, for commands that call the config of a run again. A run "
        "[does not record it](run_folder.md#passwords-and-tokens).",
        "JAXDIST_SIGNING_KEY_FILE JAXDIST_MEMBERS_FILE": "The `signing_key_file` and the `members_file` of "
        "`jd.Joint`, unless it has its own.",
        "JAXDIST_SHARD_CACHE_GB": "The limit of the cache for [streamed shards](../scale/streaming.md), "
        "which the processes of a host share (default: half of the space that is free without it).",
        "JAXDIST_OFFLINE": "`1` makes jaxdist assume that there is no network when it prepares a data set.",
        "JAXDIST_ASYNC_SAVES": "`0` saves checkpoints synchronously, a few arrays at a time, and `1` always "
        "asynchronously. By default a save is asynchronous if the host has memory for a copy of its shards.",
        "JAXDIST_REWRITES": "`0` switches off the rewrites that prepare the jaxpr of a step for XLA. Try "
        "it if a step fails after an upgrade of JAX, and set it in every process. Steps on CPUs can be "
        "slower, sums in half precision are less exact, and `reproducible=True` is rejected.",
    },
    "Devices and threads": {
        "JAX_PLATFORMS": "The JAX backend: `cpu`, `cuda` or `tpu`. Unless it is set, `jaxdist launch` runs "
        "its processes on the CPU.",
        "JAX_NUM_CPU_DEVICES": "The number of CPU devices that JAX simulates in a process.",
        "CUDA_VISIBLE_DEVICES ROCR_VISIBLE_DEVICES HIP_VISIBLE_DEVICES": "The GPUs that a process sees. A "
        "process that sees a single GPU uses it, whatever its rank.",
        "JAX_LOCAL_DEVICE_IDS": "The GPUs that a process uses. It overrides the choice that jaxdist makes "
        "under SLURM and MPI.",
        "XLA_PYTHON_CLIENT_PREALLOCATE XLA_PYTHON_CLIENT_ALLOCATOR XLA_CLIENT_MEM_FRACTION "
        "XLA_PYTHON_CLIENT_MEM_FRACTION": "How JAX takes GPU memory. If none is set, jaxdist sets the first "
        "to `false` for [sites with a local folder](site_reference.md#several-sites-on-one-gpu), and for "
        "`--use-accelerators` on a host whose GPUs are in use.",
        "JAX_DEFAULT_MATMUL_PRECISION": "`highest` computes float32 products [in full "
        "precision](../training/mixed_precision.md#float32-on-gpus-and-tpus) on accelerators.",
        "NPROC": "The number of XLA threads on the CPU. Unless it is set, jaxdist divides the cores among "
        "the processes of a host, with at least two threads per device if a process simulates several.",
        "JAX_COMPILATION_CACHE_DIR JAX_ENABLE_COMPILATION_CACHE": "A run keeps its compiled programs in its "
        "folder, unless the first names a cache of your own or the second is `0`.",
        "XLA_FLAGS": "Options of the XLA compiler. `jaxdist doctor` shows them.",
        "TPU_LIBRARY_PATH": "The file of the TPU runtime, if it is not installed as the package `libtpu`.",
        "LIBTPU_INIT_ARGS": "Options of the TPU runtime. `jaxdist doctor` shows them.",
    },
    "Multi-host training": {
        "JAX_COORDINATOR_ADDRESS": "`HOST:PORT` of process 0. Set it where JAX cannot detect the cluster, "
        "which includes Open MPI 5 and MPICH.",
        "JAX_COORDINATOR_BIND_ADDRESS NCCL_SOCKET_IFNAME": "Where the coordinator and NCCL listen. For the "
        "processes of one host, jaxdist sets them to loopback.",
        "JAX_MTLS_CERT_FILE JAX_MTLS_KEY_FILE JAX_MTLS_CA_FILE": "The files with which the coordinator and "
        "its clients use [mutual TLS](troubleshooting.md#security).",
        "JAX_NUM_PROCESSES JAX_PROCESS_ID": "The number of processes and the index of this one. Set them "
        "unless SLURM, MPI, Kubernetes or a TPU slice provides them.",
    },
    "Folders and services": {
        "TFDS_DATA_DIR": "The folder of TensorFlow Datasets (default: `~/tensorflow_datasets`).",
        "XDG_CACHE_HOME": "jaxdist caches tokenized text, and the compiled programs of runs in object "
        "storage, below this folder (default: `~/.cache`).",
        "XDG_STATE_HOME": "jaxdist keeps the key that signs your runs, and the status of runs in object "
        "storage, below this folder (default: `~/.local/state`).",
        "AWS_ENDPOINT_URL": "The server for `s3://` folders, if it is not Amazon's. `s3fs` reads it, along "
        "with the usual variables for credentials.",
        "HF_HUB_CACHE": "The folder into which pretrained models are downloaded.",
        "HF_TOKEN": "Your token of Hugging Face, for gated models. `examples/tpu_vm.py --hf-token` passes it "
        "to the hosts.",
        "WANDB_MODE": "`offline` makes `jd.writers.wandb` write to `wandb/` in the run folder.",
        "MLFLOW_TRACKING_URI": "The server of `jd.writers.mlflow`, unless you pass `tracking_uri`.",
        "COLUMNS": "The width of the terminal, for `--help`.",
    },
    "Passed to the program of `jaxdist launch --on-event`": {
        "JAXDIST_EVENT": "`failed`, `restart`, `waiting`, `left_out`, `stopped` or `done`.",
        "JAXDIST_CAUSE": "The cause of the event, if it has one.",
        "JAXDIST_STEP": "The step of the run, if it is known.",
        "JAXDIST_RUN": "The run folder.",
    },
    "Set by a scheduler and read by jaxdist": {
        "SLURM_NTASKS SLURM_PROCID SLURM_STEP_NUM_TASKS SLURM_STEP_NUM_NODES": "The processes and nodes of "
        "a SLURM job step.",
        "SLURM_RESTART_COUNT": "How often SLURM has requeued the job.",
        "OMPI_COMM_WORLD_SIZE OMPI_COMM_WORLD_RANK PMI_SIZE PMI_RANK": "The number of MPI processes and the "
        "rank of this one.",
        "OMPI_COMM_WORLD_LOCAL_SIZE OMPI_COMM_WORLD_LOCAL_RANK MPI_LOCALNRANKS MPI_LOCALRANKID "
        "PMI_LOCAL_SIZE PMI_LOCAL_RANK": "The same on one host. The local rank selects the GPU.",
        "JOB_COMPLETION_INDEX KUBERNETES_SERVICE_HOST": "Mark a Kubernetes pod. Only the pods of an Indexed "
        "Job connect to each other.",
        "TPU_PROCESS_ADDRESSES TPU_PROCESS_ADDRESSES_PATH": "The processes of a TPU slice. If the first, or "
        "else `TPU_WORKER_HOSTNAMES`, lists only one, as on Kaggle and Colab, jaxdist starts no coordinator.",
    },
    "Set by jaxdist for its own processes": {
        "JAXDIST_RESTARTER": "The scheduler that restarts the run: `slurm` or `gke-jobset`. With it, a run "
        "marks the [exit codes](exit_codes.md) after which a restart would not help.",
        "JAXDIST_RESTARTS": "The number of restarts so far.",
        "JAXDIST_ERRORS": "The folder in which processes report errors to `jaxdist launch`.",
        "JAXDIST_JOB_FOLDER": "A shared folder in which the SLURM script finds the errors of a run that is "
        "in object storage.",
        "JAXDIST_SUPERVISOR_ID": "The process id of `jaxdist launch`, with which its processes end.",
        "JAXDIST_LOG_DIR JAXDIST_ON_EVENT": "The values of `--log-dir` and `--on-event`.",
        "TPU_SKIP_MDS_QUERY TPU_ACCELERATOR_TYPE TPU_WORKER_HOSTNAMES TPU_WORKER_ID "
        "ALLOW_MULTIPLE_LIBTPU_LOAD": "Let libtpu compile for a TPU that is not attached (`--target`).",
    },
}


def page() -> str:
    """The text of environment.md."""
    parts = ["# Environment variables", "A run on one machine needs none of these variables."]
    for heading, meanings in VARIABLES.items():
        rows = [
            [", ".join(f"`{x}`" for x in names.split()), text] for names, text in meanings.items()
        ]
        parts += [f"## {heading}", table(["variable", "meaning"], rows)]
    return "\n\n".join(parts)
