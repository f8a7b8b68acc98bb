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
from jaxdist.sites.protocol.records import EvaluationResult, Report
from jaxdist.type_aliases import StopRequested

# The first process announces one of these in place of a request when a procedure ends.
RETURN = "return"
RAISE = "raise"


class Evaluations(Protocol):
    """The answers to the requests `Evaluate` and `Judge`."""

    def report(self, state: State, step: int, earlier: Sequence[int], best: int) -> Report:
        """Evaluates the current model."""
        ...

    def judge(
        self, step: int, reports: Mapping[int, Report], earlier: Sequence[EvaluationResult]
    ) -> EvaluationResult:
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
        self._transport = transport
        self._arrays = arrays
        self._evaluation = evaluation
        self._heartbeat = heartbeat
        self._budget = budget
        self._stop: StopRequested = lambda: False

        self._pool = concurrent.futures.ThreadPoolExecutor(3, "upkeep")
        self._tasks: dict[str, concurrent.futures.Future[Any]] = {}
        self._exchange_pool = concurrent.futures.ThreadPoolExecutor(1, "exchange")
        self._exchanges: dict[int, concurrent.futures.Future[Any]] = {}
        # Only the first process has the procedures of the pending exchanges.
        self._procedures: dict[int, requests.Procedure[None]] = {}
        self._is_cancelled = threading.Event()

        host_handlers: dict[type, Callable[..., Any]] = {
            requests.Pause: self._is_cancelled.wait,
            requests.Send: arrays.mailbox.send,
            requests.ReadBack: arrays.mailbox.read_back,
            requests.Fetch: arrays.mailbox.fetch,
            requests.ReduceSlice: arrays.mailbox.reduce_slice,
            requests.FetchSlices: arrays.mailbox.fetch_slices,
        }
        handlers: dict[type, Callable[..., Any]] = host_handlers | {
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
            requests.Flush: self.wait,
            requests.Evaluate: self._evaluate,
        }
        self._handlers = {kind.__name__: function for kind, function in handlers.items()}
        self._host_handlers = {kind.__name__: function for kind, function in host_handlers.items()}

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """All work in the background is done when this block ends."""
        try:
            if coordinator.is_first():
                self._transport.prepare()
            yield
            self.wait()
        finally:
            self._is_cancelled.set()
            # With several processes a thread may be waiting for one that has died.
            _, process_count = coordinator.rank_and_size()
            for pool in (self._exchange_pool, self._pool):
                pool.shutdown(wait=process_count == 1)

    def run(self, procedure: requests.Procedure[Any], stop: StopRequested) -> Any:
        """Carries out a procedure. All processes call this, and all but the first get the result as JSON."""
        self._stop = stop
        return self._carry_out(procedure, self._handlers)

    def _carry_out(
        self, procedure: requests.Procedure[Any] | None, handlers: Mapping[str, Callable[..., Any]]
    ) -> Any:
        processes = keepalive.begin_exchange(f"outer step{messages.CHANNEL.get()}", self._heartbeat)
        processes.collect(None)  # This discards the messages of the previous exchange.
        answer = None
        while True:
            instruction = None
            if procedure is not None and coordinator.is_first():
                instruction = self._advance(procedure, answer)
            name, fields = processes.announce(instruction)
            if name == RETURN:
                return fields
            if name == RAISE:
                raise Refused(fields)
            answer = handlers[name](*fields)

    def _advance(self, procedure: requests.Procedure[Any], answer: Any) -> tuple[str, Any]:
        """Runs a procedure until it needs all processes, or ends."""
        try:
            request = procedure.send(answer)
            while type(request).__name__ not in self._handlers:
                request = procedure.send(self._answer_alone(request))
        except StopIteration as end:
            return RETURN, end.value
        except Refused as error:
            return RAISE, str(error)

        if isinstance(request, requests.Launch):
            self._procedures[request.number] = request.procedure
            return type(request).__name__, [request.number]
        return type(request).__name__, request

    def _answer_alone(self, request: object) -> Any:
        """Answers a request for which the first process needs no other."""
        match request:
            case requests.Judge(step, reports, earlier):
                return self._evaluation.judge(step, reports, earlier)
            case requests.StepsLeft() if self._budget:
                return self._budget.steps_left
            case requests.Spend() if self._budget:
                return self._budget.spend()
            case requests.InBackground(procedure):
                self.start_unless_busy("cleanup", partial(self._transport.run, procedure))
                return None
            case _:
                return self._transport.answer(request)

    def _evaluate(self, earlier: Sequence[int], best: int) -> Report:
        return self._evaluation.report(self._arrays.state, self._arrays.step, earlier, best)

    def start_unless_busy(self, kind: str, task: Callable[[], None]) -> None:
        """Starts a task in the background, unless the previous one of its kind is still running."""
        if kind not in self._tasks or self._tasks[kind].done():
            self.wait(kind)
            self._tasks[kind] = self._pool.submit(task)

    def _launch(self, number: int) -> None:
        procedure = self._procedures.pop(number, None)
        context = contextvars.copy_context()
        context.run(messages.CHANNEL.set, " in the background")
        self._exchanges[number] = self._exchange_pool.submit(
            context.run, self._carry_out, procedure, self._host_handlers
        )

    def _await(self, number: int, seconds: float | None) -> bool:
        exchange = self._exchanges[number]
        finished, _ = concurrent.futures.wait([exchange], seconds)
        if finished:
            exchange.result()  # This raises the error of the thread.
        if seconds is None:
            del self._exchanges[number]
        return bool(finished)

    def _cancel(self) -> None:
        self._is_cancelled.set()
        for number in [*self._exchanges]:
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

    def _store_snapshot(
        self, number: int, version: str, parts: Sequence[int], has_schedules: bool
    ) -> None:
        self.wait("snapshot")  # The host holds only one copy at a time.
        write = self._arrays.prepare_snapshot(number, version, parts, has_schedules)
        self._tasks["snapshot"] = self._pool.submit(write)

    def wait(self, *kinds: str) -> None:
        """Waits for the background tasks of these kinds, or for all, and raises their errors."""
        for kind in kinds or [*self._tasks]:
            task = self._tasks.pop(kind, None)
            if task is not None:
                task.result()


class NoEvaluation:
    """Answers for a site without evaluations, which judges only if the sites that have some are gone."""

    def report(self, state: State, step: int, earlier: Sequence[int], best: int) -> Report:
        """Reports nothing."""
        return Report()

    def judge(
        self, step: int, reports: Mapping[int, Report], earlier: Sequence[EvaluationResult]
    ) -> EvaluationResult:
        """The training continues, and its best model stays."""
        return EvaluationResult(step, best=earlier[-1].best if earlier else 0)
