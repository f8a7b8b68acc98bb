"""Downloads large files in other processes, because one interpreter receives only some 200 MB a second."""

import threading
from concurrent.futures import BrokenExecutor
from pathlib import Path
from typing import Any

from jaxdist.storage import paths, retries, transfers
from jaxdist.storage.file_versions import FileVersion
from jaxdist.utils.host_cores import count_cores, count_fitting_processes
from jaxdist.utils.process_pool import ProcessPool

DOWNLOADS_AT_ONCE = 8
LARGE_FILE_BYTES = 4 << 20


class Downloader:
    """Its processes start for the first large file, and end with this object. Threads can share it."""

    def __init__(self) -> None:
        self._pool: ProcessPool | None = None
        self._lock = threading.Lock()

    def download(self, file: Path, copy: Path, *, version: FileVersion) -> None:
        """See `transfers.download_listed`."""
        # Other file systems than those of the network, such as memory://, exist only in this process.
        is_network = paths.get_file_system(file).async_impl
        if is_network and version.size_bytes >= LARGE_FILE_BYTES and count_cores() > 1:
            from fsspec.config import conf

            future = self._get_pool().submit(file, copy, version, conf, retries.SECONDS.get())
            try:
                return future.result()
            except BrokenExecutor:  # For example, the kernel has killed a process for its memory.
                pass
        transfers.download_listed(file, copy, version=version)

    def _get_pool(self) -> ProcessPool:
        with self._lock:
            if self._pool is None or self._pool.is_broken:
                processes = min(DOWNLOADS_AT_ONCE, 2 * count_cores(), count_fitting_processes())
                self._pool = ProcessPool(_download, processes=processes)
            return self._pool


def _download(
    file: Path, copy: Path, version: FileVersion, settings: dict[str, Any], retry_seconds: float
) -> None:
    from fsspec.config import conf

    conf.update(settings)
    retries.SECONDS.set(retry_seconds)
    transfers.download_listed(file, copy, version=version)
