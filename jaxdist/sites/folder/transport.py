"""Answers the protocol's requests to the store with a folder or a bucket."""

import contextlib
import secrets
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from jaxdist.errors import Refused
from jaxdist.sites.folder import message_headers, messages, presence, round_history, rounds
from jaxdist.sites.folder.shared_folder import Invalid, Shared
from jaxdist.sites.protocol import requests
from jaxdist.sites.protocol.records import EvaluationResult, Header, Report, Round
from jaxdist.sites.protocol.requests import (
    EVALUATIONS,
    MESSAGES,
    PLANS,
    REPORTS,
    ROUNDS,
    SLICES,
    SNAPSHOTS,
)
from jaxdist.storage import paths, transfers

RETURNING = "returning"


def choose_pauses(root: Path) -> tuple[float, float]:
    """The shortest and the longest time between polls. An object store limits the rate of requests."""
    return (0.1, 5.0) if paths.is_remote(root) else (0.02, 1.0)


def check_store(root: Path, site: int) -> None:
    """Rejects a store that overwrites a file which it should create only if absent."""
    probe = presence.lock_folder(root, site) / "probe"
    paths.create(probe, "first")
    is_exclusive = not paths.create(probe, "second") and paths.read(probe) == b"first"
    paths.unlink(probe, missing_ok=True)
    if not is_exclusive:
        raise Refused(
            f"the store of {root} overwrites a file that it should create only if absent, so the sites "
            "would end with different models: use a server with conditional writes (If-None-Match), or a "
            "shared disk"
        )


class Transport:
    """The shared folder as the first process of a site uses it.

    Args:
      assert_lock_held: raises an error if the shared folder has been removed or replaced.
    """

    def __init__(
        self, shared: Shared, site: int, assert_lock_held: Callable[[], None] = lambda: None
    ) -> None:
        self._shared = shared
        self._site = site
        self._assert_lock_held = assert_lock_held
        self._presence = presence.Presence(shared.root)

    def prepare(self) -> None:
        """Makes polls cheaper in object storage, where listing an empty folder takes two requests."""
        if paths.is_remote(self._shared.root):
            self._shared.write_plain(f"{RETURNING}/keep", b"")

    def run[Result](self, procedure: requests.Procedure[Result]) -> Result:
        """Carries out a procedure that uses only the store."""
        answer = None
        while True:
            try:
                request = procedure.send(answer)
            except StopIteration as end:
                return end.value
            answer = self.answer(request)

    def may_take_long(self, request: object) -> bool:
        """Whether a request goes to an object store."""
        is_local = isinstance(request, requests.Now | requests.NewName)
        return paths.is_remote(self._shared.root) and not is_local

    def answer(self, request: Any) -> Any:
        """Carries out a request, or a list of them."""
        shared = self._shared
        match request:
            case list():
                return transfers.call_concurrently(*(partial(self.answer, x) for x in request))
            case requests.Now():
                return time.monotonic()
            case requests.NewName():
                return secrets.token_hex(8)
            case requests.IsRunning(site):
                return self._presence.is_running(site, time.monotonic())
            case requests.Numbers(folder, None):
                numbers = shared.list_numbers(folder)
                if not numbers:  # The whole shared folder may have been removed.
                    self._assert_lock_held()
                return numbers
            case requests.Numbers(folder, site):
                return message_headers.list_rounds(shared, f"{folder}/{site}")
            case requests.Read(folder, number, site):
                return self._read(folder, number, site)
            case requests.Create(folder, number, record):
                self._assert_lock_held()
                if isinstance(record, Round):
                    return rounds.decide(shared, number, record._replace(time=time.time()), folder)
                return shared.create_json(f"{folder}/{number}", record._asdict())
            case requests.Announced():
                return self._read_announcements()
            case _:
                self._carry_out(request)
                return None

    def _carry_out(self, request: object) -> None:
        """Carries out a request that has no answer."""
        shared = self._shared
        match request:
            case requests.WriteReport(number, report):
                self._assert_lock_held()
                shared.write_json(f"{REPORTS}/{self._site}/{number}", report._asdict())
            case requests.Remove(folder, before, site):
                self._remove(folder if site is None else f"{folder}/{site}", before)
            case requests.Announce(site, None):
                paths.unlink(shared.path(f"{RETURNING}/{site}"), missing_ok=True)
            case requests.Announce(site, number):
                self._assert_lock_held()
                shared.write_plain(f"{RETURNING}/{site}", str(number).encode())
            case _:
                raise AssertionError(f"{request!r} is not a request to the store")

    def _read(
        self, folder: str, number: int, site: int | None
    ) -> Round | EvaluationResult | Report | Header | str | None:
        shared = self._shared
        if folder == ROUNDS or folder.endswith(PLANS):
            return rounds.read(shared, number, folder)
        if folder == EVALUATIONS:
            fields = rounds.read_decision(shared, f"{folder}/{number}")
            return rounds.parse_fields(EvaluationResult, fields) if fields else None

        try:
            if folder == REPORTS:
                fields = shared.read_json(f"{folder}/{site}/{number}")
                return rounds.parse_fields(Report, fields) if fields else None
            head = message_headers.read_head_file(shared, f"{folder}/{site}", number)
        except Invalid as error:
            return str(error)
        return None if head is None else head.header

    def _remove(self, folder: str, before: int) -> None:
        shared = self._shared
        if folder.startswith((MESSAGES, SNAPSHOTS)):
            messages.prune(shared, folder, before, assert_lock_held=self._assert_lock_held)
            return

        numbers = [number for number in shared.list_numbers(folder) if number < before]
        if folder == ROUNDS and shared.signer is not None:
            transfers.for_each(partial(round_history.preserve_record, shared), numbers)
        for number in numbers:
            if folder == SLICES:
                with contextlib.suppress(OSError):  # Another site may be removing or writing there.
                    paths.remove(shared.path(f"{folder}/{number}"))
            else:
                paths.unlink(shared.path(f"{folder}/{number}"), missing_ok=True)

    def _read_announcements(self) -> dict[int, int]:
        numbers = {}
        for site in self._shared.list_numbers(RETURNING):
            try:
                numbers[site] = int(paths.read(self._shared.path(f"{RETURNING}/{site}")))
            except FileNotFoundError, ValueError:
                continue
        return numbers
