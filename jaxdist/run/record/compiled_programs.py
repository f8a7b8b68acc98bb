"""Keeps the compiled programs of a run in its folder, so that a restart does not compile them again.

A compiled program is executed without further checks, and a folder may be a copy from somebody else
(docs/project/decisions.md). So a program is used only if this user signed it, on a machine with the same
instruction set. JAX itself reads and writes a temporary folder of this process, because it does not write its
cache atomically, and a process can be killed at any time: JAX never replaces a truncated entry, and
compiles that program again at each start.

Several processes on CPUs have no cache, because a program that one of them has loaded and another has
compiled hangs in its first collective.

A run in object storage keeps its programs in the user's cache folder on each host, since a signature is valid
only where the key is.
"""

import contextlib
import hashlib
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from pathlib import Path

import jax
from jax.experimental.compilation_cache import compilation_cache

from jaxdist.processes import coordinator
from jaxdist.run.record import signatures
from jaxdist.storage import atomic, home, paths, scratch

FOLDER = "compiled"
CACHE = "jax_compilation_cache_dir"
ENABLED = "jax_enable_compilation_cache"
# JAX writes its files in place, so a younger file may be unfinished.
COMPLETE_SECONDS = 0.2
MAC_BYTES = 32
# The programs of a run in object storage are removed if it has not started on this host for so long.
UNUSED_SECONDS = 14 * 24 * 3600
OPTIONS = {
    # By default JAX keeps only programs that took a second to compile. A run has dozens that take less.
    "jax_persistent_cache_min_compile_time_secs": 0,
    "jax_persistent_cache_min_entry_size_bytes": 0,
    # XLA's own caches would be in the temporary folder too, and its name would be part of every key.
    "jax_persistent_cache_enable_xla_caches": "none",
}

_SHARED_CACHE: ContextVar[Path | None] = ContextVar("shared_cache", default=None)


@contextlib.contextmanager
def sharing_programs() -> Iterator[None]:
    """In this context, the runs of a single process compile equal programs only once, such as their init."""
    options = {name: getattr(jax.config, name) for name in (CACHE, *OPTIONS)}
    if options[CACHE] or not getattr(jax.config, ENABLED) or jax.process_count() > 1:
        yield
        return
    with scratch.create_folder() as cache:
        token = _SHARED_CACHE.set(cache)
        _set_options({**OPTIONS, CACHE: str(cache)})
        try:
            yield
        finally:
            _set_options(options)
            _SHARED_CACHE.reset(token)


@contextlib.contextmanager
def caching_programs(folder: Path) -> Iterator[Callable[[], None]]:
    """In this context, compiled programs are loaded from the run's folder where possible.

    Does nothing for a user without a key, if JAX has a compilation cache already
    (`JAX_COMPILATION_CACHE_DIR`), or if it is switched off (`JAX_ENABLE_COMPILATION_CACHE=0`).

    Args:
      folder: the run's folder, locked by this process.

    Yields:
      `keep()`, which copies new programs into `compiled/` in the run's folder, or into the host's cache.
    """
    options = {name: getattr(jax.config, name) for name in (CACHE, *OPTIONS)}
    is_enabled = getattr(jax.config, ENABLED)
    has_cpu_processes = jax.process_count() > 1 and jax.default_backend() == "cpu"
    if is_enabled and has_cpu_processes:
        _set_options({ENABLED: False})  # This also switches off a cache that the user has set.
        try:
            yield lambda: None
        finally:
            _set_options({ENABLED: True})
        return

    shared_cache = _SHARED_CACHE.get()
    has_users_cache = options[CACHE] and shared_cache is None
    if has_users_cache or not is_enabled:
        yield lambda: None
        return

    store = _open_host_cache(folder) if paths.is_remote(folder) else folder / FOLDER

    with contextlib.ExitStack() as stack:
        cache = shared_cache or stack.enter_context(scratch.create_folder())
        if store is not None:
            _fetch(store, cache)
        _clear_unless_same(cache)
        stored_names = {file.name for file in cache.iterdir()}

        def keep() -> None:
            if store is not None:
                stored_names.update(_store_new(cache, store, stored_names))

        _set_options({**OPTIONS, CACHE: str(cache)})
        try:
            yield keep
        finally:
            _set_options(options)


def _open_host_cache(folder: Path) -> Path | None:
    """The local folder for the programs of a run in object storage; None if this user cannot have one."""
    cache_folder = home.cache_folder()
    if cache_folder is None:
        return None

    programs = cache_folder / FOLDER / hashlib.sha256(str(folder).encode()).hexdigest()[:32]
    try:
        programs.mkdir(mode=0o700, parents=True, exist_ok=True)
        os.utime(programs)
    except OSError:
        return None

    with contextlib.suppress(OSError):  # Another process may be removing the same folders.
        for other in programs.parent.iterdir():
            if other.stat().st_mtime < time.time() - UNUSED_SECONDS:
                shutil.rmtree(other, ignore_errors=True)
    return programs


def _set_options(options: dict[str, object]) -> None:
    for name, value in options.items():
        jax.config.update(name, value)
    compilation_cache.reset_cache()  # JAX reads the name of the folder only once.


def _fetch(folder: Path, cache: Path) -> None:
    """Copies the programs that this user signed; the others are left alone."""
    for file in folder.glob("*-cache") if folder.is_dir() else ():
        with contextlib.suppress(OSError):
            content = file.read_bytes()
            signature = content[:MAC_BYTES]
            program = content[MAC_BYTES:]
            if signatures.is_signed_program(signature, file.name, program):
                (cache / file.name).write_bytes(program)


def _clear_unless_same(cache: Path) -> None:
    """Empties the cache unless all processes have the same programs.

    GPUs share the autotuning of a program, so a process that compiles it would wait forever for processes
    that loaded it from the cache.
    """
    files = sorted(cache.iterdir())
    digest = hashlib.sha256(" ".join(file.name for file in files).encode()).hexdigest()
    if {*coordinator.all_gather_json("compiled", digest)} != {digest}:
        for file in files:
            file.unlink()


def _store_new(cache: Path, folder: Path, stored_names: set[str]) -> set[str]:
    """Signs and copies the programs that are new; returns their names."""
    complete_before = time.time() - COMPLETE_SECONDS
    new_files = {file for file in cache.glob("*-cache") if file.name not in stored_names}
    complete_files = {file for file in new_files if file.stat().st_mtime < complete_before}
    # A full disk is reported by the next checkpoint. Without these files a restart only takes longer.
    with contextlib.suppress(OSError):
        for file in complete_files:
            program = file.read_bytes()
            signature = signatures.sign_program(file.name, program)
            if signature is None:
                break
            folder.parent.mkdir(mode=0o700, exist_ok=True)
            folder.mkdir(mode=0o700, exist_ok=True)
            with atomic.replacing(folder / file.name, durable=False) as handle:
                handle.write(signature + program)
    return {file.name for file in complete_files}
