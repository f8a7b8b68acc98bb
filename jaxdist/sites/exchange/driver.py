"""Runs the protocol in the first process of a site, which tells the others what to do with their arrays.

The transfers of every round run in the exchange thread, so that the main thread can follow a request to stop.
"""

import concurrent.futures
import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

from jaxdist.algorithms.base import State
from jaxdist.dp_sgd.budget import Budget
from jaxdist.errors import Refused
from jaxdist.processes import coordinator, keepalive
from jaxdist.processes.interruption import GRACE_SECONDS, POLL_SECONDS
from jaxdist.sites.exchange.site_arrays import SiteArrays
from jaxdist.sites.exchange.stop_polling import StopPolling
from jaxdist.sites.folder import messages
from jaxdist.sites.folder.transport import Transport
from jaxdist.sites.protocol import requests
from jaxdist.sites.protocol.records import EvaluationResult, Report
from jaxdist.storage import transfers
from jaxdist.type_aliases import StopRequested

# The first process announces one of these in place of a request when a procedure ends.
RETURN = "return"
RAISE = "raise"
POLL = "poll"  # It announces this while it waits for the store alone.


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
        self._polling = StopPolling(heartbeat)
        arrays.mailbox.transfer = self._transfer

        self._pool = concurrent.futures.ThreadPoolExecutor(5, "upkeep")
        self._tasks: dict[str, concurrent.futures.Future[Any]] = {}
        self._exchange_pool = concurrent.futures.ThreadPoolExecutor(1, "exchange")
        self._exchanges: dict[int, concurrent.futures.Future[Any]] = {}
        # Only the first process has the procedures of the pending exchanges.
        self._procedures: dict[int, requests.Procedure[None]] = {}
        self._is_cancelled = threading.Event()

        transfer_handlers: dict[type, Callable[..., Any]] = {
            requests.Send: arrays.mailbox.send,
            requests.ReadBack: arrays.mailbox.read_back,
            requests.Fetch: arrays.mailbox.fetch,
            requests.ReduceSlice: arrays.mailbox.reduce_slice,
            requests.FetchSlices: arrays.mailbox.fetch_slices,
        }
        host_handlers = transfer_handlers | {requests.Pause: self._is_cancelled.wait}
        handlers: dict[type, Callable[..., Any]] = {
            **{kind: partial(self._transfer_round, x) for kind, x in transfer_handlers.items()},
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
            requests.Flush: self._flush,
            requests.Evaluate: self._evaluate,
        }
        self._handlers = {kind.__name__: function for kind, function in handlers.items()}
        self._handlers[POLL] = self._polling.poll
        self._host_handlers = {kind.__name__: function for kind, function in host_handlers.items()}

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """All work in the background is done or broken off when this block ends."""
        try:
            if coordinator.is_first():
                self._transport.prepare()
            yield
            with contextlib.suppress(transfers.Abandoned):
                self._flush()
            self.wait()
        finally:
            self._is_cancelled.set()
            concurrent.futures.wait(self._tasks.values(), GRACE_SECONDS)
            self._polling.abandon()
            # With several processes a thread may be waiting for one that has died.
            _, process_count = coordinator.rank_and_size()
            for pool in (self._exchange_pool, self._pool):
                pool.shutdown(wait=process_count == 1)

    @property
    def is_stopped(self) -> bool:
        """Whether a procedure has been told of a request to stop."""
        return self._polling.is_stopped

    def run(self, procedure: requests.Procedure[Any], stop: StopRequested) -> Any:
        """Carries out a procedure. All processes call this, and all but the first get the result as JSON."""
        self._polling.begin(stop)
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
                instruction = self._advance(procedure, answer, processes)
            name, fields = processes.announce(instruction)
            if name == RETURN:
                return fields
            if name == RAISE:
                raise Refused(fields)
            answer = _catch_abandoned(partial(handlers[name], *fields))

    def _advance(
        self, procedure: requests.Procedure[Any], answer: Any, processes: keepalive.Exchange
    ) -> tuple[str, Any]:
        """Runs a procedure until it needs all processes, or ends."""
        try:
            request = requests.resume(procedure, answer)
            while type(request).__name__ not in self._handlers:
                answer = _catch_abandoned(partial(self._answer_alone, request, processes))
                request = requests.resume(procedure, answer)
        except StopIteration as end:
            return RETURN, end.value
        except Refused as error:
            return RAISE, str(error)

        if isinstance(request, requests.Launch):
            self._procedures[request.number] = request.procedure
            return type(request).__name__, [request.number]
        return type(request).__name__, request

    def _answer_alone(self, request: object, processes: keepalive.Exchange) -> Any:
        """Answers a request for which the first process needs no other."""
        match request:
            case requests.Judge(step, reports, earlier):
                return self._evaluation.judge(step, reports, earlier)
            case requests.StepsLeft() if self._budget:
                return self._budget.steps_left
            case requests.Spend() if self._budget:
                return self._budget.spend()
            case requests.InBackground(procedure):
                if not self._is_busy("cleanup"):
                    clean = partial(
                        transfers.call_concurrently, partial(self._transport.run, procedure)
                    )
                    self._tasks["cleanup"] = self._polling.submit(self._pool, clean)
                return None
            case _ if self._transport.may_take_long(request):
                return self._ask_store(request, processes)
            case _:
                return self._transport.answer(request)

    def _ask_store(self, request: object, processes: keepalive.Exchange) -> Any:
        """Answers a small request, which may still be stuck behind a transfer."""
        ask = partial(transfers.call_concurrently, partial(self._transport.answer, request))
        if _is_in_thread():
            return ask()[0]

        future = self._submit_transfer(ask)
        while self._polling.await_next_poll([future]):
            processes.announce((POLL, []))
            if self._polling.poll():
                raise transfers.Abandoned
        return future.result()[0]

    def _transfer_round(self, handler: Callable[..., Any], number: int, *fields: Any) -> Any:
        self._arrays.message_like(number)  # Only the main thread may use the devices.
        return self._transfer(partial(handler, number, *fields))

    def _transfer(self, work: Callable[[], Any]) -> Any:
        """Calls a function that moves files; all processes do so together. It may raise `Abandoned`."""
        if _is_in_thread():
            return work()
        future = self._submit_transfer(work)
        self._polling.wait([future])
        return future.result()

    def _submit_transfer(self, work: Callable[[], Any]) -> concurrent.futures.Future[Any]:
        # A delayed exchange may hold its thread until this transfer is done.
        pool = self._pool if self._exchanges else self._exchange_pool
        return self._polling.submit(pool, work)

    def _evaluate(self, earlier: Sequence[int], best: int) -> Report:
        return self._evaluation.report(self._arrays.state, self._arrays.step, earlier, best)

    def start_unless_busy(self, kind: str, task: Callable[[], None]) -> None:
        """Starts a task that no stop breaks off, unless the previous one of its kind is still running."""
        if not self._is_busy(kind):
            self._tasks[kind] = self._pool.submit(task)

    def _is_busy(self, kind: str) -> bool:
        """Whether a task is running; raises the error of one that has ended."""
        if kind in self._tasks and not self._tasks[kind].done():
            return True
        self.wait(kind)
        return False

    def _launch(self, number: int) -> None:
        procedure = self._procedures.pop(number, None)

        def exchange() -> None:
            with messages.use_channel(" in the background"):
                self._carry_out(procedure, self._host_handlers)

        self._exchanges[number] = self._polling.submit(self._exchange_pool, exchange)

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
        self._polling.wait(self._exchanges.values())
        for number in [*self._exchanges]:
            self._await(number, None)
        self._is_cancelled.clear()
        for number in [*self._arrays.mailbox.rounds]:
            self._arrays.release(number, counts=False)

    def _pause(self, seconds: float) -> bool:
        polls = math.ceil(seconds / POLL_SECONDS) or 1
        for _ in range(polls):
            if self._polling.poll():
                return True
            self._heartbeat()
            time.sleep(seconds / polls)
        return False

    def _store_snapshot(
        self, number: int, version: str, parts: Sequence[int], has_schedules: bool
    ) -> None:
        self._flush("snapshot")  # The host holds only one copy at a time.
        write = self._arrays.prepare_snapshot(number, version, parts, has_schedules)
        self._tasks["snapshot"] = self._polling.submit(self._pool, write)

    def _flush(self, *kinds: str) -> None:
        """Like `wait`, but all processes call it, and it may raise `Abandoned`."""
        self._polling.wait([x for kind, x in self._tasks.items() if kind in kinds or not kinds])
        self.wait(*kinds)

    def wait(self, *kinds: str) -> None:
        """Waits for the background tasks of these kinds, or for all, and raises their errors."""
        for kind in kinds or [*self._tasks]:
            task = self._tasks.pop(kind, None)
            if task is not None:
                with contextlib.suppress(transfers.Abandoned):
                    task.result()


def _is_in_thread() -> bool:
    return transfers.ABANDON.get() is not None


def _catch_abandoned(answer: Callable[[], Any]) -> Any:
    try:
        return answer()
    except transfers.Abandoned:
        return requests.Interrupted()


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
