"""Runs the protocol in the first process of a site, which tells the others what to do with their arrays."""

import concurrent.futures
import contextlib
import contextvars
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

from jaxdist.algorithms.base import State
from jaxdist.dp_sgd.budget import Budget
from jaxdist.errors import Refused
from jaxdist.processes import coordinator, keepalive
from jaxdist.sites.exchange.site_arrays import SiteArrays
from jaxdist.sites.folder import messages
from jaxdist.sites.folder.transport import Transport
from jaxdist.sites.protocol import requests
from jaxdist.sites.protocol.records import Report, Verdict
from jaxdist.type_aliases import StopRequested

RETURN, RAISE = "return", "raise"


class Evaluations(Protocol):
    """The answers to the requests `Evaluate` and `Judge`."""

    def report(self, state: State, step: int, earlier: Sequence[int], best: int) -> Report:
        """Evaluates the current model."""
        ...

    def judge(
        self, step: int, reports: Mapping[int, Report], earlier: Sequence[Verdict]
    ) -> Verdict:
        """Decides for all sites."""
        ...


class Driver:
    """Connects the protocol with the transport, the arrays and the evaluations of a site."""

    def __init__(
        self,
        transport: Transport,
        arrays: SiteArrays,
        evaluation: Evaluations,
        heartbeat: Callable[[], None],
        budget: Budget | None = None,
    ) -> None:
        self._transport, self._arrays, self._evaluation = transport, arrays, evaluation
        self._heartbeat, self._budget = heartbeat, budget
        self._stop: StopRequested = lambda: False
        self._pool = concurrent.futures.ThreadPoolExecutor(2, "upkeep")
        self._tasks: dict[str, concurrent.futures.Future[Any]] = {}
        self._flight_pool = concurrent.futures.ThreadPoolExecutor(1, "flight")
        self._flights: dict[int, concurrent.futures.Future[Any]] = {}
        self._procedures: dict[
            int, requests.Procedure[None]
        ] = {}  # Only the first process has them.
        self._is_cancelled = threading.Event()
        on_host: dict[type, Callable[..., Any]] = {
            requests.Pause: self._is_cancelled.wait,
            requests.Send: arrays.mailbox.send,
            requests.ReadBack: arrays.mailbox.read_back,
            requests.Fetch: arrays.mailbox.fetch,
            requests.ReduceSlice: arrays.mailbox.reduce_slice,
            requests.FetchSlices: arrays.mailbox.fetch_slices,
        }
        together: dict[type, Callable[..., Any]] = on_host | {
            requests.Pause: self._pause,
            requests.Encode: arrays.encode,
            requests.Launch: self._launch,
            requests.Await: self._await,
            requests.Cancel: self._cancel,
            requests.Sketch: arrays.sketch,
            requests.Sum: arrays.sum,
            requests.Release: arrays.release,
            requests.Apply: arrays.apply,
            requests.Load: arrays.load,
            requests.Adopt: arrays.adopt,
            requests.StoreSnapshot: self._store_snapshot,
            requests.Flush: self._wait,
            requests.Evaluate: lambda *given: evaluation.report(arrays.state, arrays.step, *given),
        }
        self._together = {kind.__name__: function for kind, function in together.items()}
        self._on_host = {kind.__name__: function for kind, function in on_host.items()}

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """All work in the background is done when this block ends."""
        try:
            if coordinator.is_first():
                self._transport.prepare()
            yield
            self._wait()
        finally:
            # With several processes a thread may be waiting for one that has died.
            self._is_cancelled.set()
            for pool in (self._flight_pool, self._pool):
                pool.shutdown(wait=coordinator.rank_and_size()[1] == 1)

    def run(self, procedure: requests.Procedure[Any], stop: StopRequested) -> Any:
        """Carries out a procedure. All processes call this, and all but the first get the result as JSON."""
        self._stop = stop
        return self._carry_out(procedure, self._together)

    def _carry_out(self, procedure: Any, answers: Mapping[str, Callable[..., Any]]) -> Any:
        others, answer = (
            keepalive.exchange(f"outer step{messages.CHANNEL.get()}", self._heartbeat),
            None,
        )
        others.collect(None)  # This discards the messages of the previous exchange.
        while True:
            name, fields = others.announce(
                coordinator.is_first() and self._advance(procedure, answer)
            )
            if name == RETURN:
                return fields
            if name == RAISE:
                raise Refused(fields)
            answer = answers[name](*fields)

    def _advance(self, procedure: requests.Procedure[Any], answer: Any) -> tuple[str, Any]:
        """Runs a procedure until it needs all processes, or ends."""
        try:
            while type(request := procedure.send(answer)).__name__ not in self._together:
                if isinstance(request, requests.Judge):
                    answer = self._evaluation.judge(*request)
                elif isinstance(request, requests.StepsLeft) and self._budget:
                    answer = self._budget.steps_left
                elif isinstance(request, requests.Spend) and self._budget:
                    answer = self._budget.spend()
                elif isinstance(request, requests.InBackground):
                    cleanup = partial(self._transport.run, request.procedure)
                    answer = self.start_unless_busy("cleanup", cleanup)
                else:
                    answer = self._transport.answer(request)
        except StopIteration as end:
            return RETURN, end.value
        except Refused as error:
            return RAISE, str(error)
        if isinstance(request, requests.Launch):
            self._procedures[request.number] = request.procedure
            return type(request).__name__, [request.number]
        return type(request).__name__, request

    def start_unless_busy(self, kind: str, task: Callable[[], None]) -> None:
        """Starts a task in the background, unless the previous one of its kind is still running."""
        if kind not in self._tasks or self._tasks[kind].done():
            self._wait(kind)
            self._tasks[kind] = self._pool.submit(task)

    def _launch(self, number: int) -> None:
        context, procedure = contextvars.copy_context(), self._procedures.pop(number, None)
        context.run(messages.CHANNEL.set, " in flight")
        self._flights[number] = self._flight_pool.submit(
            context.run, self._carry_out, procedure, self._on_host
        )

    def _await(self, number: int, seconds: float | None) -> bool:
        if is_done := bool(concurrent.futures.wait([self._flights[number]], seconds).done):
            self._flights[number].result()
        if seconds is None:
            del self._flights[number]
        return is_done

    def _cancel(self) -> None:
        self._is_cancelled.set()
        for number in [*self._flights]:
            self._await(number, None)
        self._is_cancelled.clear()
        for number in [*self._arrays.mailbox.rounds]:
            self._arrays.release(number, counts=False)

    def _pause(self, seconds: float) -> bool:
        if self._stop():
            return True
        self._heartbeat()
        time.sleep(seconds)
        return False

    def _store_snapshot(self, *fields: Any) -> None:
        self._wait("snapshot")  # The host holds only one copy at a time.
        self._tasks["snapshot"] = self._pool.submit(self._arrays.snapshot(*fields))

    def _wait(self, *kinds: str) -> None:
        """Waits for the background tasks of these kinds, or for all, and raises their errors."""
        for kind in kinds or [*self._tasks]:
            if task := self._tasks.pop(kind, None):
                task.result()


class NoEvaluation:
    """Answers for a site without evaluations, which judges only if the sites that have some are gone."""

    def report(self, state: State, step: int, earlier: Sequence[int], best: int) -> Report:
        """Reports nothing."""
        return Report()

    def judge(
        self, step: int, reports: Mapping[int, Report], earlier: Sequence[Verdict]
    ) -> Verdict:
        """The training continues, and its best model stays."""
        return Verdict(step, best=earlier[-1].best if earlier else 0)
