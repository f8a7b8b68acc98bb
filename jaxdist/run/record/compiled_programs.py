"""Keeps the compiled programs of a run in its folder, so that a restart does not compile them again.

A compiled program is executed without further checks, and a folder may be a copy from somebody else
(docs/project/decisions.md). So a program is used only if this user signed it, on a machine with the same
instruction set. JAX itself reads and writes a temporary folder of this process, because it does not write its
cache atomically, and a process can be killed at any time: JAX 0.10.2 never replaces a truncated entry, and
compiles that program again at each start.

JAX expects that all processes of a job find the programs of the first one. On CPU they do not, because XLA
describes the devices of each process differently, and this description is part of the cache key. So there
each process keeps its own programs. From JAX 0.11 on it keeps none: in 0.12.1 a program that one process has
loaded and another has compiled hangs in its first collective.

A run in object storage keeps its programs in the user's cache folder on each host, since a signature is valid
only where the key is.
"""

import contextlib
import copy
import hashlib
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from pathlib import Path
from types import SimpleNamespace

import jax
from jax.experimental.compilation_cache import compilation_cache

from jaxdist.processes import coordinator
from jaxdist.run.record import provenance
from jaxdist.storage import atomic, home, paths, scratch
from jaxdist.utils import compat, patches

FOLDER = "compiled"
CACHE, ENABLED = "jax_compilation_cache_dir", "jax_enable_compilation_cache"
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
        _switch({**OPTIONS, CACHE: str(cache)})
        try:
            yield
        finally:
            _switch(options)
            _SHARED_CACHE.reset(token)


@contextlib.contextmanager
def cached_in(folder: Path) -> Iterator[Callable[[], None]]:
    """In this context, compiled programs are loaded from the run's folder where possible.

    Does nothing for a user without a key, if JAX has a compilation cache already
    (`JAX_COMPILATION_CACHE_DIR`), or if it is switched off (`JAX_ENABLE_COMPILATION_CACHE=0`).

    Args:
      folder: the run's folder, locked by this process.

    Yields:
      `keep()`, which copies new programs into `compiled/` in the run's folder, or into the host's cache.
    """
    options = {name: getattr(jax.config, name) for name in (CACHE, *OPTIONS)}
    several = jax.process_count() > 1 and jax.default_backend() == "cpu"
    if several and jax.__version_info__ >= (0, 11) and getattr(jax.config, ENABLED):
        _switch({ENABLED: False})  # This also switches off a cache that the user has set.
        try:
            yield lambda: None
        finally:
            _switch({ENABLED: True})
        return
    shared = _SHARED_CACHE.get()
    has_users_cache = options[CACHE] and shared is None
    if has_users_cache or not getattr(jax.config, ENABLED):
        yield lambda: None
        return
    apart = several and not coordinator.is_first() and compat.compiler() is not None
    subfolder = f"process_{coordinator.rank_and_size()[0]}" if apart else ""
    programs = _open_host_cache(folder) if paths.is_remote(folder) else folder / FOLDER
    mine = programs and programs / subfolder
    with (
        scratch.create_folder() if shared is None else contextlib.nullcontext(shared) as cache,
        _writing_in_every_process() if apart else contextlib.nullcontext(),
    ):
        if mine:
            _fetch(mine, cache)
        if not several:
            _agree(cache)
        known = {file.name for file in cache.iterdir()}

        def keep() -> None:
            if mine:
                known.update(_store(cache, mine, known))

        _switch({**OPTIONS, CACHE: str(cache)})
        try:
            yield keep
        finally:
            _switch(options)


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


def _writing_in_every_process() -> contextlib.AbstractContextManager[None]:
    """In this context JAX caches the programs of this process too. It has no option for that."""

    def as_first(distributed: object) -> SimpleNamespace:
        state = copy.copy(vars(distributed)["global_state"])
        state.process_id = 0
        return SimpleNamespace(**{**vars(distributed), "global_state": state})

    return patches.replaced(compat.compiler(), "distributed", as_first)


def _switch(options: dict[str, object]) -> None:
    for name, value in options.items():
        jax.config.update(name, value)
    compilation_cache.reset_cache()  # JAX reads the name of the folder only once.


def _fetch(folder: Path, cache: Path) -> None:
    """Copies the programs that this user signed; the others are left alone."""
    for file in folder.glob("*-cache") if folder.is_dir() else ():
        with contextlib.suppress(OSError):
            content = file.read_bytes()
            mac, program = content[:MAC_BYTES], content[MAC_BYTES:]
            if provenance.is_mac(mac, file.name, program):
                (cache / file.name).write_bytes(program)


def _agree(cache: Path) -> None:
    """Empties the cache unless all processes have the same programs.

    GPUs share the autotuning of a program, so a process that compiles it would wait forever for processes
    that loaded it from the cache.
    """
    files = sorted(cache.iterdir())
    digest = hashlib.sha256(" ".join(file.name for file in files).encode()).hexdigest()
    if {*coordinator.all_gather_json("compiled", digest)} != {digest}:
        for file in files:
            file.unlink()


def _store(cache: Path, folder: Path, known: set[str]) -> set[str]:
    """Signs and copies the programs that are new; returns their names."""
    before = time.time() - COMPLETE_SECONDS
    new = {file for file in cache.glob("*-cache") if file.name not in known}
    complete = {file for file in new if file.stat().st_mtime < before}
    # A full disk is reported by the next checkpoint. Without these files a restart only takes longer.
    with contextlib.suppress(OSError):
        for file in complete:
            program = file.read_bytes()
            if (mac := provenance.mac(file.name, program)) is None:
                break
            for made in (folder.parent, folder):
                made.mkdir(mode=0o700, exist_ok=True)
            with atomic.replacing(folder / file.name, durable=False) as handle:
                handle.write(mac + program)
    return {file.name for file in complete}
