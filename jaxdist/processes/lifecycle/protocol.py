"""The protocol between a supervisor and its processes: environment variables, exit codes, files, signals.

There are two kinds of supervisor. `jaxdist launch` starts all processes on this host, reads the files below,
and restarts the job itself. On clusters, SLURM or a Kubernetes JobSet restarts the job and sees only exit
codes.

A process reads its rank from its environment. While it runs, it writes its status to the run folder twice a
second. When it fails, it writes its error to a file and exits with a code that says whether a restart may
help.

This file only defines names. Each comment says who writes a value and who reads it.
"""

import signal

from jaxdist.storage import retries, run_files
from jaxdist.utils import linux

# --- Environment variables: set by whoever starts a process, read by that process.

# The address HOST:PORT of process 0, the number of processes, and the rank of this process. JAX defines these
# names. SLURM, MPI and TPU slices have their own (`environment.py`, `coordinator.py`).
COORDINATOR_ADDRESS = "JAX_COORDINATOR_ADDRESS"
BIND_ADDRESS = "JAX_COORDINATOR_BIND_ADDRESS"  # Without it, JAX listens on every interface.
PROCESS_COUNT = "JAX_NUM_PROCESSES"
PROCESS_ID = "JAX_PROCESS_ID"
# The number of CPU devices that JAX simulates in this process.
CPU_DEVICES = "JAX_NUM_CPU_DEVICES"

# The folder for errors (see below), new for each attempt. Only `jaxdist launch` sets it. A process that has
# this variable does not print its traceback, because the supervisor does.
ERRORS_FOLDER = "JAXDIST_ERRORS"
# The number of restarts of this job so far. Set by `jaxdist launch`; absent: 0.
RESTARTS = retries.RESTARTS
# The process id of the supervisor, with which a process ends. Only `jaxdist launch` sets it.
SUPERVISOR_ID = "JAXDIST_SUPERVISOR_ID"
# The scheduler that restarts the job by its exit code: "slurm" or "gke-jobset". Set by the scripts of `launch
# --on`. A process then marks an error after which a restart would not help (REFUSED_FILE).
RESTARTER = "JAXDIST_RESTARTER"
# A folder that all hosts share, in which the batch script of SLURM finds ERROR and REFUSED_FILE of a run in
# object storage. Set by this script.
JOB_FOLDER = "JAXDIST_JOB_FOLDER"

# Set by the user, in seconds: the time after which a process counts as stuck in a phase, and the time that
# processes wait for each other at the start. The supervisor also reads the first one.
STALL_TIMEOUT = "JAXDIST_STALL_TIMEOUT_SECONDS"
START_TIMEOUT = "JAXDIST_START_SECONDS"
# Set by `jaxdist launch --log-dir` and `--on-event`: the folder for the output of each process, and a program
# with its arguments (`hooks.py`).
LOG_FOLDER = "JAXDIST_LOG_DIR"
HOOK = "JAXDIST_ON_EVENT"

# Set by tests. "1" enables the other two: a plan of faults (`fault_injection.py`), and package versions that
# a process pretends to have, as JSON (`jaxdist/run/identity/handshake.py`).
TEST_FAULTS = "JAXDIST_TEST_FAULTS"
FAULT_PLAN = "JAXDIST_FAULT_PLAN"
TEST_VERSIONS = "JAXDIST_TEST_VERSIONS"

# --- Exit codes of a process, by which its supervisor decides on a restart. 0: done.

# A value was not finite. Python and faulthandler also exit with 1, after errors that jaxdist did not handle.
NOT_FINITE = 1
# The request is invalid: a wrong option, config or folder.
REFUSAL = 2
# There are checkpoints, and none is intact.
NOTHING_INTACT = 3
# An unexpected error, in jaxdist or in a user's loss, config or data.
FAILED = 70
# The disk is full or gone, or another run uses the folder.
NO_ROOM = 74
# Running the same command again continues the run (EX_TEMPFAIL): a process was stuck, JAX's runtime failed,
# the run was asked to stop and has saved, or a site has waited in vain for others.
RESTART = 75
# Stopped at once by Ctrl-C, without saving. As in a shell, 128 + n means: ended by signal n.
INTERRUPTED = 130
# The output of a command that trains nothing has lost its reader, as after `| head`.
# A shell reports SIGPIPE by the same code.
UNREAD = 141
# After these codes a restart would fail in the same way, so there is none, and the error is printed as one
# line. Python's own exit code 1 is the exception. `jaxdist launch` recognizes it by the missing error file
# and restarts. JobSet cannot tell the two apart and restarts after every 1 (`supervise/schedulers/job.py`).
# SLURM's batch script can, by REFUSED_FILE.
REFUSED = (NOT_FINITE, REFUSAL, NOTHING_INTACT, NO_ROOM)


def signal_exit_code(number: int) -> int:
    """The exit code by which a shell reports that a signal has ended a process."""
    return 128 + number


# --- Files in the run folder. For a run in object storage, STATUS is on each host
# (`run_files.status_folder`).

# status/<process>.json: the status of a process, written by its watchdog twice a second: phase, step, time,
# pid, restarts ... (`watchdog.py` defines the fields, `heartbeats.py` the phases). Read by the supervisor,
# which ends a job if one of these files no longer changes; by the other processes, to print which process
# they wait for; and by `jaxdist status`.
STATUS = run_files.STATUS
# status/supervisor.jsonl: one line for each start, stop and end of an attempt, with its cause. Written by
# `jaxdist launch`, read by `jaxdist status`.
EVENTS = "supervisor.jsonl"
# status/lives.jsonl: a line for each earlier process 0 of the run, from its last status, with its seconds in
# each phase. Written by the next one, or by the supervisor before it removes old statuses; read by `jaxdist
# status`.
LIVES = "lives.jsonl"
# status/supervisor.lock: locked by `jaxdist launch`, so that a folder has only one supervisor. In an elastic
# job, the launcher that holds it is the leader.
SUPERVISOR_LOCK = run_files.SUPERVISOR_LOCK
# status/launchers/: the rendezvous folder of an elastic job. Each launcher writes `<token>.json`, with what
# it offers and what its processes do. The leader writes `attempt.json`, with the processes that each launcher
# runs, and makes the folders `errors.<attempt>`, which are ERRORS_FOLDER there.
LAUNCHERS = "launchers"
ATTEMPT = "attempt.json"
# status/bad_hosts.jsonl: a line whenever processes are left out; later leaders and jobs read it.
BAD_HOSTS = "bad_hosts.jsonl"
# sweep.lock, in the folder that holds the runs of a sweep: locked by `jaxdist sweep`, so that `jaxdist watch`
# knows that more runs may start.
SWEEP_LOCK = "sweep.lock"
# status/refused.CODE: an empty file, named by an exit code after which a restart would not help. If there is
# a RESTARTER, the process that exits with that code writes the file. In an elastic job the leader writes it,
# also after code 0. The SLURM batch script reads and removes it, because srun returns only the highest code
# of all processes, including lost ones. The file is empty so that it fits on a full disk.
REFUSED_FILE = "refused."
# error.json: the first error of the last attempt, for the user. Written by the process that failed; removed
# when the next attempt begins.
ERROR = run_files.ERROR

# --- Files in ERRORS_FOLDER, which the supervisor reads when a process has ended.

# <process>.json: the error of a process: time, phase, step, code, type, message, traceback. The earliest
# error is taken as the cause.
# stopped: the step that was saved when the run was asked to stop. Without this file exit code 0 means: done.
STOPPED = "stopped"
# layout: the numbers of workers and devices, by which an elastic job chooses its number of processes. Written
# by process 0 as soon as it has read the config.
LAYOUT = "layout"


def process_file_name(process: int) -> str:
    """The file name of a process in STATUS and ERRORS_FOLDER.

    >>> process_file_name(3)
    '3.json'
    """
    return f"{process}.json"


# --- Signals. Each of STOPS and WARNINGS asks a run to save and stop. Repeating it ends the run at once.

STOPS = (signal.SIGINT, signal.SIGTERM)
# Warnings of a time limit: SLURM sends one with `--signal`, Grid Engine and LSF by default.
WARNINGS = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGXCPU)
# Sent by the supervisor. Makes a process print the stacks of all threads, even while a library holds the
# interpreter lock.
STACKS = linux.SPARE_SIGNAL
