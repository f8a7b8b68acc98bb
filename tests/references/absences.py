"""References of methods whose workers are grouped in jobs that leave and come back."""

import numpy as np

from .gossip import struck
from .problem import copies


def diloco_with_absences(problem, rounds, x0, *, inner, outer, rate, period):
    """z <- z + outer(z - mean x) over the workers that take part; all others continue from z too.

    rounds has for each round the workers that take local steps, and those of them that take part. A worker
    that takes no steps keeps the state of inner, which knows no rate: rate(t) follows the steps of all. One
    that takes steps but no part was late: its displacement is lost, and its state of inner is not.

    Returns z after each round.
    """
    z = np.array(x0, np.float64)
    states = [inner.init(z) for _ in range(problem.workers)]
    v, trace = outer.init(z), []
    for number, (steps, takes_part) in enumerate(rounds):
        X = copies(problem, z)
        for t in range(number * period, (number + 1) * period):
            G = problem.gradient(t, X)
            for i in steps:
                u, states[i] = inner.update(G[i], states[i], X[i])
                X[i] += rate(t) * u
        u, v = outer.update(z - X[[*takes_part]].mean(0), v, z)
        z = z + u
        trace.append(z)
    return trace


def gossip_with_absences(problem, rounds, x0, *, inner, rate, period, matrix):
    """Gossip of workers that take local steps and average with their neighbors at the end of a round.

    rounds has for each round the workers that take part; matrix(r) is that of the r-th, row = receiver. The
    weight of an absent neighbor falls to the receiver. Who comes back begins with the mean that its neighbors
    sent in the round before, by their weights. inner knows no rate: rate(t) follows the steps of all. The
    last round averages all.

    Returns the parameters of all workers after each round.
    """
    X, W = copies(problem, x0), problem.workers
    states, trace, sent = [inner.init(np.array(x0, np.float64)) for _ in range(W)], [], X
    for number, present in enumerate(rounds):
        if number:
            for i in {*present} - {*rounds[number - 1]}:
                near = [j for j in rounds[number - 1] if matrix(number - 1)[i, j] > 0]
                X[i] = np.average(sent[near], axis=0, weights=matrix(number - 1)[i, near])
        for t in range(number * period, (number + 1) * period):
            G = problem.gradient(t, X)
            for i in present:
                u, states[i] = inner.update(G[i], states[i], X[i])
                X[i] += rate(t) * u
        alive, sent = np.isin(range(W), present), X.copy()
        X = struck(matrix(number), alive, np.zeros((W, W), bool)) @ X
        if number == len(rounds) - 1:
            X[[*present]] = sent[[*present]].mean(0)
        trace.append(X.copy())
    return trace


def diloco_with_deliveries(problem, rounds, x0, *, inner, outer, rate, send=lambda job, d: d):
    """z <- z + outer(sum w d / sum w) over the deliveries of a round; w = examples^2 / steps / (1 + s).

    rounds has for each round its deliveries as (workers, number, steps, examples). The workers have begun at
    the z before round `number`, counted from 1, and have taken `steps`, a range, on so many examples each
    step; s rounds lie between that one and this. send(workers, d) is what arrives of their mean d.
    In the last round, the deliveries of the same workers together have the mean w of their earlier ones.

    Returns z after each round.
    """
    trace = [np.array(x0, np.float64)]
    states, v = [inner.init(trace[0]) for _ in range(problem.workers)], outer.init(trace[0])
    earlier = {}
    for now, deliveries in enumerate(rounds, 1):
        D, w = [], []
        for workers, number, steps, examples in deliveries:
            X = copies(problem, trace[number - 1])
            for t in steps:
                G = problem.gradient(t, X)
                for i in workers:
                    u, states[i] = inner.update(G[i], states[i], X[i])
                    X[i] += rate(t) * u
            D.append(send(workers, trace[number - 1] - X[[*workers]].mean(0)))
            w.append((examples * len(steps)) ** 2 / len(steps) / (1 + now - number))
        w, senders = np.array(w), np.array([workers[0] for workers, *_ in deliveries])
        for sender in {*senders}:
            mine = senders == sender
            if now == len(rounds) and sender in earlier:
                w[mine] *= np.mean(earlier[sender]) / w[mine].sum()
            earlier.setdefault(sender, []).extend(w[mine])
        u, v = outer.update(np.average(D, axis=0, weights=w), v, trace[-1])
        trace.append(trace[-1] + u)
    return trace[1:]
