"""Time limits for requests to an object store, so that one without an answer fails and is repeated.

s3fs and adlfs limit how long a store may be silent, and gcsfs does not. None of them limits the sending of a
request, which never ends if the store stops reading it.
"""

from typing import Any

# The limit of Google's own client library.
SILENCE_SECONDS = 60.0
# An upload may take as long as on a link of 80 kbit/s, and this long in addition for its retries.
UPLOAD_SECONDS = 600.0
UPLOAD_BYTES_PER_SECOND = 10_000


def options_for_store(scheme: str) -> dict[str, Any]:
    """The options of an fsspec file system that limit silence, unless the user has configured a limit.

    The limit is not for a whole request, because one request may download gigabytes.

    >>> options_for_store("s3")
    {}
    """
    if scheme not in ("gs", "gcs"):
        return {}

    import aiohttp
    from fsspec.config import conf

    if any("requests_timeout" in conf.get(name, {}) for name in ("gs", "gcs")):
        return {}
    limit = aiohttp.ClientTimeout(sock_connect=SILENCE_SECONDS, sock_read=SILENCE_SECONDS)
    return {"requests_timeout": limit}


def options_for_upload(fs: Any, size_bytes: int) -> dict[str, float]:
    """The options of a call that writes so many bytes. Only asynchronous file systems take a limit."""
    if not fs.async_impl:
        return {}
    return {"timeout": UPLOAD_SECONDS + size_bytes / UPLOAD_BYTES_PER_SECOND}
