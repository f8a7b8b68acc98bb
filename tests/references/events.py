"""The reference of local updates without a barrier: one event at a time, in continuous time.

An event is the end of one local step of one worker. seconds(i, k) > 0 is the duration of worker i's
k-th local step, k from 0 and counted over the whole run. Times are sums in float64 and are compared
exactly, so two events tie only if their sums have the same bits.
"""

from itertools import chain, islice
from typing import NamedTuple

import numpy as np

from .inner import begin
from .problem import Trace, copies

SMALLEST_NORM = 1e-12


class Event(NamedTuple):
    """The end of a local step, and what follows from it at that moment."""

    time: float
    worker: int
    step: int  # the k of seconds(worker, k)
    delivers: bool  # it is the last local step of the worker's round
    staleness: int | None  # of a delivery: outer steps since the worker began its round
    outer: bool  # an outer step follows, on all deliveries since the last one
    begin: tuple  # the workers that begin again from z right after it, and after its outer step


def _round(seconds, worker, time, step, length):
    """(time, worker, k) for the end of each local step of a round that begins at time with step."""
    ends = []
    for k in range(step, step + length):
        time = time + seconds(worker, k)
        ends.append((time, worker, k))
    return ends


def events(seconds, workers, *, local_steps, buffer=1, wait=False, grace=0.0):
    """The events without end, ordered by (time, worker); all workers begin at time 0.

    grace=0: an outer step takes exactly buffer deliveries; tied later ones go to the next.
    grace>0: also those that come at most grace after the one that filled the buffer; the outer step
    follows the last of them at once, the rest of the grace is not sat out.
    With wait or grace>0 a worker that has delivered waits for the outer step. Otherwise it begins
    again at once, and may deliver twice into one buffer.
    """
    waits = wait or grace > 0
    if waits and buffer > workers:
        raise ValueError(f"{workers} workers that wait never fill a buffer of {buffer}")
    lengths = np.broadcast_to(local_steps, workers).tolist()
    ahead = [_round(seconds, i, 0.0, 0, lengths[i]) for i in range(workers)]  # empty: it waits
    done, began_at = [0] * workers, [0] * workers
    outer_steps, taken, deadline = 0, [], None
    while True:
        time, i, k = min(ends[0] for ends in ahead if ends)
        ahead[i].pop(0)
        done[i] += 1
        if ahead[i]:
            yield Event(time, i, k, delivers=False, staleness=None, outer=False, begin=())
            continue
        staleness = outer_steps - began_at[i]
        taken.append(i)
        if len(taken) == buffer:
            deadline = time + grace
        outer = len(taken) >= buffer
        if outer and grace > 0:
            outer = not any(ends[-1][0] <= deadline for ends in ahead if ends)
        again = () if waits else (i,)
        if outer:
            again = tuple(taken) if waits else again
            outer_steps, taken = outer_steps + 1, []
        for j in again:
            ahead[j], began_at[j] = _round(seconds, j, time, done[j], lengths[j]), outer_steps
        yield Event(time, i, k, delivers=True, staleness=staleness, outer=outer, begin=again)


def _joins(event, tick, seconds, wait, grace):
    """Whether the event may go into the tick: rules (a) and (b) of ticks."""
    if any(event.time >= e.time + seconds(e.worker, e.step + 1) for e in tick):
        return False
    return not any(
        (e.delivers if grace else wait and e.outer) and event.time > e.time for e in tick
    )


def ticks(events, seconds, *, wait=False, grace=0.0):
    """Group events into the steps of a trainer, lists of events; the arguments are theirs.

    A tick begins with the next event and goes on while (a) the next event is strictly earlier than
    any worker of the tick could end another local step, were it to go on at once, and (b), only if
    workers wait, it is not later than the first outer step of the tick, with a grace its first
    delivery. Then, if the tick holds a delivery, the events later in time than its last delivery are put
    back, to begin the next tick.
    """
    source, put_back = iter(events), []
    while True:
        tick, queue, refused = [], iter(put_back), []
        for event in chain(queue, source):
            if not _joins(event, tick, seconds, wait, grace):
                refused = [event, *queue]
                break
            tick.append(event)
        if not tick:
            return
        end = max((e.time for e in tick if e.delivers), default=tick[-1].time)
        put_back = [e for e in tick if e.time > end] + refused
        yield [e for e in tick if e.time <= end]


def _mean(D, w):
    """1/n sum w_i d_i of the n rows of D."""
    return w @ D / len(D)


def _directions(D, w):
    """r = sum w_i |d_i| / sum w;  u = sum w_i d_i / |d_i| / sum w;  d = r u / |u|. Of one leaf."""
    norms = np.maximum(np.linalg.norm(D, axis=1), SMALLEST_NORM)
    r = w @ norms / w.sum()
    u = w @ (D / norms[:, None]) / w.sum()
    return r * u / max(np.linalg.norm(u), SMALLEST_NORM)


def asynchronous_local(
    problem,
    steps,
    x0,
    *,
    inner,
    outer,
    seconds,
    local_steps,
    buffer=1,
    wait=False,
    grace=0.0,
    weight=None,
    merge="mean",
    parts=(),
):
    """Worker i begins at z_i = x_i = z and delivers d_i = z_i - x_i; z <- z + outer(merged d).

    (Async Local-SGD 2401.09135, FedAsync 1903.03934, FedBuff 2106.06639.) Step t is a tick: a local
    step that ends in it uses the batch of step t. A worker that waits keeps its x_i; the states of
    inner live on. w = weight(staleness), None: 1. merge="mean": 1/n sum w d. merge="directions"
    (2604.21428) goes leaf by leaf: parts are the sizes of the leaves, () is one leaf.
    Choice: no leaf counts as an embedding, so "directions" treats all alike. Readout is z.
    """
    assert not parts or sum(parts) == problem.dimension
    merged, cuts = {"mean": _mean, "directions": _directions}[merge], np.cumsum(parts, dtype=int)
    z, Z, X = np.array(x0, np.float64), copies(problem, x0), copies(problem, x0)
    states, outer_state, D, w = begin(inner, X), outer.init(z), [], []
    trace = Trace.begin(X, z)
    run = events(
        seconds, problem.workers, local_steps=local_steps, buffer=buffer, wait=wait, grace=grace
    )
    for t, tick in enumerate(islice(ticks(run, seconds, wait=wait, grace=grace), steps)):
        for event in tick:
            i = event.worker
            u, states[i] = inner.update(problem.gradient(t, X)[i], states[i], X[i])
            X[i] = X[i] + u
            if event.delivers:
                D.append(Z[i] - X[i])
                w.append(1.0 if weight is None else float(weight(event.staleness)))
            if event.outer:
                leaves = np.split(np.array(D), cuts[:-1], axis=1)
                d = np.concatenate([merged(leaf, np.array(w)) for leaf in leaves])
                u, outer_state = outer.update(d, outer_state, z)
                z, D, w = z + u, [], []
            for j in event.begin:
                Z[j] = X[j] = z
        trace.record(X, z)
    return trace
