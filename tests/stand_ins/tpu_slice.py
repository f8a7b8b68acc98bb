"""Two CPU processes that behave like the hosts of a TPU slice.

JAX sees the devices of both before anything has asked for a coordinator. The runtime numbers the hosts in
another order than the coordinator does, and each host has a disk of its own.
"""

import runs

# CPU processes need a coordinator to find each other. It is hidden until a program asks for it.
PRELUDE = """
import os, sys, tempfile
import jax
from jax._src import distributed
from jax._src.lib import xla_client
from jaxdist.processes import threads

# The collectives of CPU processes announce themselves on descriptor 1, from several threads at once.
sys.stdout = open(os.dup(1), "w", buffering=1)
os.dup2(2, 1)

address = os.environ.pop("JAX_COORDINATOR_ADDRESS")
host = int(os.environ.pop("JAX_PROCESS_ID"))
hosts = int(os.environ.pop("JAX_NUM_PROCESSES"))
jax.distributed.initialize(address, hosts, host, coordinator_bind_address=address)
make_client = xla_client.make_cpu_client
xla_client.make_cpu_client = lambda **options: make_client(**options | {"node_id": 1 - host})
threads.size_pool()
jax.devices()

state = vars(distributed.global_state)
connected_state = dict(state)
hide_coordinator = state.clear
jax.distributed.initialize = lambda **options: state.update(connected_state)

disk = os.path.join(os.environ["DISKS"], f"host_{host}")
os.mkdir(disk)
os.chdir(disk)
tempfile.tempdir = disk
hide_coordinator()
"""


def run(program, folder, *, devices=1):
    """The output and the errors of a program on each host. It may call `hide_coordinator()` again."""
    whole = f"{PRELUDE}{program}\njax.distributed.initialize()\n"
    return runs.together(whole, seconds=500, DISKS=str(folder), JAX_NUM_CPU_DEVICES=str(devices))
