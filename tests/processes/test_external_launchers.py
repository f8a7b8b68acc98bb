"""Processes that SLURM or an MPI has started join by what these say in the environment."""

import socket
import subprocess
import sys

import pytest
import runs

pytestmark = [pytest.mark.processes, pytest.mark.slow]
# JAX draws the coordinator's port from the number of the job, in these.
FIRST_PORT, PORTS = 61440, 4096


def job():
    """The number of a job whose port is free."""
    for number in range(1000, PORTS):
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", FIRST_PORT + number)):
                return number
    raise AssertionError("no port is free")


def by_slurm(number, process, *, nodes=1):
    return {
        "SLURM_JOB_ID": str(number),
        "SLURM_STEP_NODELIST": "127.0.0.1",
        "SLURM_STEP_NUM_NODES": str(nodes),
        "SLURM_NTASKS": "2",
        "SLURM_PROCID": str(process),
        "SLURM_LOCALID": str(process if nodes == 1 else 0),
    }


def by_open_mpi(number, process, *, nodes=1):
    return {
        "OMPI_MCA_orte_hnp_uri": f"{4096 * number}.0;tcp://127.0.0.1:34911",
        **by_open_mpi_5(number, process, nodes=nodes),
    }


def by_open_mpi_5(number, process, *, nodes=1):
    return {
        "OMPI_COMM_WORLD_SIZE": "2",
        "OMPI_COMM_WORLD_RANK": str(process),
        "OMPI_COMM_WORLD_LOCAL_SIZE": "2" if nodes == 1 else "1",
        "OMPI_COMM_WORLD_LOCAL_RANK": str(process if nodes == 1 else 0),
    }


def by_mpich(number, process, *, nodes=1):
    return {
        "PMI_SIZE": "2",
        "PMI_RANK": str(process),
        "MPI_LOCALNRANKS": "2" if nodes == 1 else "1",
        "MPI_LOCALRANKID": str(process if nodes == 1 else 0),
    }


def by_cray_mpich(number, process, *, nodes=1):
    return {
        "PMI_SIZE": "2",
        "PMI_RANK": str(process),
        "PMI_LOCAL_SIZE": "2" if nodes == 1 else "1",
        "PMI_LOCAL_RANK": str(process if nodes == 1 else 0),
    }


def addressed(starter):
    """As this starter, with the address that it does not say."""

    def variables(number, process, **more):
        address = f"127.0.0.1:{FIRST_PORT + number}"
        return {**starter(number, process, **more), "JAX_COORDINATOR_ADDRESS": address}

    return variables


@pytest.mark.parametrize(
    "starter",
    [by_slurm, by_open_mpi, addressed(by_open_mpi_5), addressed(by_mpich)],
    ids=["slurm", "open_mpi_4", "open_mpi_5", "mpich"],
)
def test_the_plain_command_joins(tmp_path, starter):
    number, config = job(), runs.small(tmp_path)
    command = ("train", config, "--workdir", str(tmp_path / "run"), "--steps", "4")
    both = [runs.start(*command, **starter(number, i)) for i in range(2)]
    (code, out, err), (other, silent, _) = (runs.ended(process) for process in both)
    assert (code, other) == (0, 0), err
    assert "4 workers on 2 x cpu" in out
    assert "4 workers" not in silent, "one process speaks for all"
    assert [line["step"] for line in runs.lines(tmp_path / "run")] == [1, 2, 3, 4]


@pytest.mark.parametrize(
    "starter",
    [by_slurm, by_open_mpi, *map(addressed, (by_open_mpi_5, by_mpich, by_cray_mpich))],
    ids=["slurm", "open_mpi_4", "open_mpi_5", "mpich", "cray_mpich"],
)
@pytest.mark.parametrize(("nodes", "visible"), [(1, ["0", "1"]), (2, ["all", "all"])])
def test_processes_of_a_host_take_one_gpu_each_and_a_single_one_takes_all(starter, nodes, visible):
    ask = "from jax._src import xla_bridge; from jaxdist.processes import coordinator; coordinator.join(); "
    ask += "print(xla_bridge.CUDA_VISIBLE_DEVICES.value)"
    number = job()
    both = [
        subprocess.Popen(
            [sys.executable, "-c", ask],
            env={"JAX_PLATFORMS": "cpu", **starter(number, i, nodes=nodes)},
            cwd=runs.ROOT,
            stdout=subprocess.PIPE,
            text=True,
        )
        for i in range(2)
    ]
    runs.STARTED.extend(both)
    assert [process.communicate(timeout=60)[0].strip() for process in both] == visible


@pytest.mark.parametrize("starter", [by_open_mpi_5, by_mpich])
def test_a_launcher_without_a_coordinator_address_gets_an_error(tmp_path, starter):
    variables = starter(0, 1)
    code, _, err = runs.ended(runs.start("train", runs.small(tmp_path), **variables))
    size = next(name for name in variables if name.endswith("_SIZE"))
    assert code == 2
    assert f"{size}=2" in err
    assert "JAX_COORDINATOR_ADDRESS=HOST:PORT" in err
