"""Makes small jobs use data loading processes, and finds those that are running."""

import psutil

from jaxdist.data.parallel import batch_pool
from jaxdist.utils import host_cores


def use_processes(monkeypatch, count=2):
    """Lets the streams that are made from now on start so many processes with their first batch."""
    monkeypatch.setenv(host_cores.DATA_PROCESSES, str(count))
    monkeypatch.setattr(batch_pool, "LARGE_BATCH", 1)


def list_processes():
    """The ids of the processes of all pools."""
    children = psutil.Process().children()
    running = [child for child in children if child.status() != psutil.STATUS_ZOMBIE]
    return {child.pid for child in running if "--process-name" in child.cmdline()}
