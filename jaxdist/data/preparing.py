"""Prepares TFDS data sets as array_record, and reports missing packages or network within seconds."""

import difflib
import importlib.util
import os
import socket
import threading
import urllib.request
from collections.abc import Callable
from pathlib import Path
from urllib.parse import urlsplit

from jaxdist.data import tfds as prepared_sets
from jaxdist.errors import Refused
from jaxdist.storage import paths
from jaxdist.utils import patches
from jaxdist.utils.arguments import log_of

# All other builders of TFDS use TensorFlow, if only to open a file.
WITHOUT_TENSORFLOW = ("digits", "german_credit_numeric")
SECONDS = 10.0


def prepare(
    name: str,
    *,
    data_dir: str | os.PathLike[str] | None = None,
    log: Callable[[str], None] | None = None,
) -> Path:
    """Downloads a data set and writes it as array_record, unless it is already prepared.

    The hosts of the download are first checked for up to ten seconds each. Set `JAXDIST_OFFLINE=1` if there
    is no network.

    Args:
      name: `"digits"`, or any builder of TFDS: `"mnist"`, `"emnist/balanced"`.
      data_dir: the folder of all data sets. None means `TFDS_DATA_DIR`, or `~/tensorflow_datasets`.
      log: called with each message for the user. By default they are printed.

    Returns:
      The folder of the prepared data set.

    Raises:
      Refused: the name is unknown, TensorFlow or another package is missing, or there is no network. In the
        last case the message lists the files to download manually, and the folder to put them in.
    """
    log = log_of(log)
    name = name.removeprefix(prepared_sets.PREFIX)
    root = prepared_sets.directory(data_dir)
    full = prepared_sets.PREFIX + name
    if any(f"{prepared}:".startswith(f"{full}:") for prepared in prepared_sets.prepared(root)):
        log(f"already prepared: {prepared_sets.find(full, data_dir=root)}")
        return prepared_sets.find(full, data_dir=root)
    if paths.is_remote(root):
        raise Refused(
            f"{name} cannot be prepared in {root}: run jaxdist data prepare {name} --data-dir FOLDER with a "
            "local folder, and copy its content there"
        )
    import tensorflow_datasets as tfds
    from tensorflow_datasets.core.download import downloader
    from tensorflow_datasets.core.download.download_manager import NonMatchingChecksumError

    from jaxdist.data import digits_builder

    builders = {"digits": digits_builder.Digits}
    stock = name.split(":")[0].split("/")[0]
    known = sorted({*tfds.list_builders(with_community_datasets=False), *builders})
    if stock not in known:
        near = difflib.get_close_matches(stock, known, 3) or ["digits", "mnist"]
        raise Refused(f"there is no data set {stock!r}; did you mean {', '.join(near)}?")
    if stock not in WITHOUT_TENSORFLOW and importlib.util.find_spec("tensorflow") is None:
        raise Refused(
            f"preparing {name} needs TensorFlow (reading it does not): run pip install 'jaxdist[prepare]', "
            f"then jaxdist data prepare {name} again"
        )
    builder = tfds.builder(name, data_dir=root, file_format="array_record")
    manual = root / "downloads" / "manual"
    files = {url: str(info.filename) for url, info in (builder.url_infos or {}).items()}
    _check_hosts(
        name, {url: file for url, file in files.items() if not (manual / file).exists()}, manual
    )
    log(f"preparing {name} in {root}")
    try:
        # The default of ten retries takes minutes.
        with patches.replaced(downloader, "MAX_RETRIES", lambda _: 2):
            builder.download_and_prepare(
                download_config=tfds.download.DownloadConfig(manual_dir=manual)
            )
    except ImportError as error:
        raise Refused(f"preparing {name} needs a package that is missing: {error}") from None
    except (OSError, AssertionError, NonMatchingChecksumError) as error:
        raise Refused(f"{name} was not prepared: {error}") from None
    return prepared_sets.find(full, data_dir=root)


def reachable(host: str, *, seconds: float = SECONDS) -> bool:
    """Whether a host accepts a connection on port 443 within some seconds, DNS lookup included."""
    if os.environ.get("JAXDIST_OFFLINE", "") not in ("", "0"):
        return False
    if urllib.request.getproxies().get("https"):
        return True  # downloads go through the proxy
    answered: list[bool] = []

    def ask() -> None:
        try:
            socket.create_connection((host, 443), timeout=seconds).close()
            answered.append(True)
        except OSError:
            answered.append(False)

    # In a thread, because a DNS lookup has no timeout.
    thread = threading.Thread(target=ask, daemon=True)
    thread.start()
    thread.join(seconds)
    return answered == [True]


def _check_hosts(name: str, files: dict[str, str], manual: Path) -> None:
    for host in sorted({urlsplit(url).hostname or "" for url in files}):
        if not reachable(host):
            wanted = ", ".join(f"{file} (from {url})" for url, file in sorted(files.items()))
            raise Refused(
                f"{name} cannot be downloaded, because {host} does not answer: put the files {wanted} into "
                f"{manual}, and run jaxdist data prepare {name} again"
            )
