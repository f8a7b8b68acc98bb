"""References of algorithms with personal parameters. (Arivazhagan et al. 2019, FedPer.)

The last `head` coordinates are personal: H [W, head]. A worker trains them by inner on its own gradient,
with a state that is never reset, averaged or sent. The others are the body, B [W, n - head], which follows
the method as if it were the whole model, with another state of inner. Gradients are taken at [B_i, H_i].
Readout is [readout of the body, mean of all heads].
"""

import numpy as np

from .inner import begin, each
from .problem import Trace, copies


def _split(X, head):
    """The bodies and the heads of the rows of X."""
    cut = X.shape[1] - head
    return X[:, :cut].copy(), X[:, cut:].copy()


def _gradients(problem, t, B, H):
    """The gradients of the bodies and of the heads."""
    return _split(problem.gradient(t, np.hstack([B, H])), H.shape[1])


def _entry(B, H, body, heads):
    """The points and the readout."""
    return np.hstack([B, H]), np.concatenate([body, heads.mean(0)])


def all_reduce(problem, steps, x0, *, inner, head):
    """b' = b + inner(mean g of the body); h_i' = h_i + inner(g_i of the head)."""
    B, H = _split(copies(problem, x0), head)
    b = B[0]
    state, head_states = inner.init(b), begin(inner, H)
    trace = Trace.begin(*_entry(B, H, b, H))
    for t in range(steps):
        GB, GH = _gradients(problem, t, B, H)
        u, state = inner.update(GB.mean(0), state, b)
        V, head_states = each(inner, GH, head_states, H)
        b, H = b + u, H + V
        B = copies(problem, b)
        trace.record(*_entry(B, H, b, H))
    return trace


def gossip(problem, steps, x0, *, inner, mixing, head):
    """B' = M (B + U), M = mixing(t), row = receiver; H' = H + V. The body's readout is its mean."""
    B, H = _split(copies(problem, x0), head)
    states, head_states = begin(inner, B), begin(inner, H)
    trace = Trace.begin(*_entry(B, H, B.mean(0), H))
    for t in range(steps):
        GB, GH = _gradients(problem, t, B, H)
        U, states = each(inner, GB, states, B)
        V, head_states = each(inner, GH, head_states, H)
        B, H = mixing(t) @ (B + U), H + V
        trace.record(*_entry(B, H, B.mean(0), H))
    return trace


def diloco(problem, steps, x0, *, inner, outer, period, head):
    """Every period steps z = z + outer(z - mean B), then B <- z. The body's readout is z."""
    B, H = _split(copies(problem, x0), head)
    z = B[0]
    states, head_states, outer_state = begin(inner, B), begin(inner, H), outer.init(z)
    trace = Trace.begin(*_entry(B, H, z, H))
    for t in range(steps):
        GB, GH = _gradients(problem, t, B, H)
        U, states = each(inner, GB, states, B)
        V, head_states = each(inner, GH, head_states, H)
        B, H = B + U, H + V
        if (t + 1) % period == 0:
            u, outer_state = outer.update(z - B.mean(0), outer_state, z)
            z = z + u
            B = copies(problem, z)
        trace.record(*_entry(B, H, z, H))
    return trace


def federated(problem, steps, x0, *, inner, local_steps, head, clients, cohort, delivers):
    """FedAvg on the body, and a bank with the head, and its state of inner, of each of so many clients.

    In round r worker i starts from z, a fresh state for the body, and what the bank has of the client
    cohort(r)[i]. After local_steps steps the workers with delivers(r)[i] write that back, and z becomes
    the mean of their bodies. Worker i has the gradient of row i of the problem, whoever its client is.
    Choices: a worker that does not deliver trains as the others do, and its work is dropped; if nobody
    delivers z stays. The readout is [z, mean of the bank], and so changes only when a round ends. The
    entry after a round has the heads of the next cohort, which is asked for after the last round too.
    """
    B, H = _split(copies(problem, x0), head)
    z, bank = B[0], np.tile(H[0], (clients, 1))
    bank_states = begin(inner, bank)
    trace = Trace.begin(*_entry(B, H, z, bank))
    for t in range(steps):
        r = t // local_steps
        if t % local_steps == 0:
            drawn = [int(client) for client in cohort(r)]
            states, head_states = begin(inner, B), [bank_states[client] for client in drawn]
        GB, GH = _gradients(problem, t, B, H)
        U, states = each(inner, GB, states, B)
        V, head_states = each(inner, GH, head_states, H)
        B, H = B + U, H + V
        if (t + 1) % local_steps == 0:
            S = [i for i, delivered in enumerate(delivers(r)) if delivered]
            assert len({drawn[i] for i in S}) == len(S), "two workers deliver the same client"
            for i in S:
                bank[drawn[i]], bank_states[drawn[i]] = H[i], head_states[i]
            z = B[S].mean(0) if S else z
            B, H = copies(problem, z), np.stack([bank[int(client)] for client in cohort(r + 1)])
        trace.record(*_entry(B, H, z, bank))
    return trace
