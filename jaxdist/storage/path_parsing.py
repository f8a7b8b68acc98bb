"""Converts the path or the URL that a user has written to a `Path`, and explains why one is invalid."""

import errno
import os
import sys
from pathlib import Path
from typing import Any, cast

from jaxdist.errors import Refused
from jaxdist.storage import home, retries, time_limits
from jaxdist.utils import credentials, error_texts

# The package to install for a URL scheme.
PACKAGES = {
    "gs": "gcsfs",
    "gcs": "gcsfs",
    "s3": "s3fs",
    "s3a": "s3fs",
    "az": "adlfs",
    "abfs": "adlfs",
}
# With a higher concurrency s3fs asks for the size of every file before it reads it; see also
# `transfers.PARTS_AT_ONCE`.
OPTIONS: dict[str, dict[str, Any]] = {scheme: {"max_concurrency": 1} for scheme in ("s3", "s3a")}
INSTALL_HINT = "run pip install 'jaxdist[stores]'"


def parse_local_path(text: str) -> Path:
    """Expands `~`, and rejects a path that is invalid on this system; it need not exist."""
    if not os.path.isabs(text):
        home.check_current()
    _check_encoding(os.path.abspath(text))

    try:
        os.lstat(text)
    except ValueError as error:
        raise Refused(f"{text!r} is not a valid path: {error}; write runs/NAME") from None
    except OSError as error:
        if error.errno == errno.ENAMETOOLONG:
            raise Refused(
                f"{text!r} is not a valid path: {error.strerror}; write runs/NAME"
            ) from None
    return home.expand_home(text)


def _check_encoding(path: str) -> None:
    """TensorStore, which writes checkpoints, takes only names in UTF-8."""
    try:
        path.encode()
    except UnicodeEncodeError:
        hint = "choose a folder whose path is in UTF-8"
        encoding = sys.getfilesystemencoding()
        if encoding != "utf-8":
            hint = f"Python reads names of files as {encoding} here; set PYTHONUTF8=1, or {hint}"
        raise Refused(f"{path!r} is not a valid path: {hint}") from None


def parse_url(url: str) -> Path:
    """Makes a `UPath`, and checks that its store responds, unless this job was restarted."""
    name = credentials.conceal_text(url)
    try:
        from upath import UPath
    except ImportError:
        raise Refused(f"{name}: URLs need the package universal_pathlib; {INSTALL_HINT}") from None

    scheme = url.split("://")[0]
    path = None
    try:
        options = OPTIONS.get(scheme, {}) | time_limits.options_for_store(scheme)
        # A cached listing would hide what other processes have just written.
        path = UPath(url, use_listings_cache=False, **options)
        if not retries.is_restarted():
            path.fs.exists(path.path)
    except ImportError as error:
        package = PACKAGES.get(scheme)
        hint = f"run pip install {package}" if package else str(error)
        raise Refused(f"{name}: no package for {scheme}:// is installed; {hint}") from None
    except Exception as error:
        # Each package has its own errors for an unknown scheme, a missing bucket or a missing permission.
        if path is None:
            hint = "write a path, or gs://, s3://, file://"
        elif retries.is_denied(error) or error_texts.search(error_texts.CREDENTIALS, repr(error)):
            hint = (
                "the object storage does not accept your credentials: check the key, its secret and its "
                "permissions, and whether the bucket has requester pays"
            )
        else:
            hint = "check that the object storage responds, and that the bucket exists"
        reason = credentials.conceal_text(" ".join(str(error).split()))
        raise Refused(f"{name}: {reason}; {hint}") from None
    return cast(Path, path)
