"""What each feature promises, whichever other feature the setup has.

Most invariants compare a run with the same run without the feature, which is shared by many pairs.
"""

import itertools

import feature_runs as runs
import jax
import numpy as np
import optax
from feature_runs import BAD, LOST, PERIOD, STEPS, WORKERS, run
from numpy.testing import assert_allclose, assert_array_equal


def assert_close(setup, left, right, name=""):
    # With `compute_dtype` the loss is computed in float32, and all else in float64.
    assert_allclose(
        left, right, rtol=0, atol=1e-5 if "compute_dtype" in setup else 1e-10, err_msg=name
    )


def assert_same(setup, left, right, *, fields=runs.Record._fields, names=None, workers=None):
    """Compares two runs in the arrays that both have, or in some of them."""
    both = zip(left.records + left.resized, right.records + right.resized, strict=True)
    for step, (a, b) in enumerate(both):
        for field in fields:
            x, y = getattr(a, field), getattr(b, field)
            for name in x.keys() & y.keys() & {*(names or x)}:
                rows = slice(None if field == "readout" else workers)
                assert_close(setup, x[name][rows], y[name][rows], f"{field} {name} at {step}")


def aggregate(setup, each):
    """The right value of the readout, given those of the workers."""
    present = np.delete(each, LOST, axis=0) if "faults" in setup else each
    return np.median(present, axis=0) if "robust" in setup else present.mean(0)


def has_all_workers(setup):
    """Whether the readout knows the arrays of all workers. That of a site knows only its own."""
    return not {"joint", "robust"} <= setup.features


def frozen(setup):
    """A frozen array keeps its bits, and acts like a constant in the loss."""
    made = run(setup)
    for record in made.records + made.resized:
        assert_array_equal(record.readout["scale"], runs.SCALE)
        assert (record.models["scale"] == runs.SCALE).all()
    assert_same(setup, made, run(setup.without("frozen")))


def mutable(setup):
    """Statistics follow each worker's outputs, and the readout has their aggregate over those present."""
    assert_same(setup, run(setup), run(setup.without("mutable")))
    # The invariant of the EMA leads from this run to the one with it.
    each, records = np.zeros((WORKERS, 4)), run(setup.without("ema")).records
    for before, after in itertools.pairwise(records):
        each = (each + (runs.X @ before.points["body"] * runs.SCALE).mean(1)) / 2
        assert_close(setup, after.readout["statistics"], aggregate(setup, each))
        if "joint" not in setup:  # whose workers continue from the mean after a round
            assert_close(setup, after.models["statistics"][:LOST], each[:LOST])


def personal(setup):
    """A head is trained by the optimizer on its worker's data alone, and the body does not notice."""
    assert_same(setup, run(setup), run(setup.without("personal")), names=["body"])
    inner, eval_params = runs.optimizer_of(setup)

    @jax.jit
    @jax.vmap
    def step(head, state, batch):
        updates, state = inner.update(jax.grad(runs.head_loss)(head, batch), state, head)
        head = optax.apply_updates(head, updates)
        evaluated = eval_params(state, head) if eval_params else head
        return head, state, evaluated * (head != 0)

    heads = np.stack([runs.START["head"]] * WORKERS)
    states = jax.vmap(inner.init)(heads)
    for record in run(setup.without("ema")).records[1:]:
        heads, states, evaluated = step(heads, states, runs.examples())
        assert_close(setup, record.points["head"][:LOST], heads[:LOST])
        assert_close(setup, record.models["head"][:LOST], evaluated[:LOST])
        if has_all_workers(setup):
            kept = record.readout["head"] != 0  # `pruning` checks which
            assert_close(
                setup, record.readout["head"], aggregate(setup, np.array(evaluated)) * kept
            )


def ema(setup):
    """Training is unchanged, `decay=0` is no EMA, and all arrays follow the recursion of the EMA."""
    made, plain = run(setup), run(setup.without("ema"))
    assert_same(setup, made, plain, fields=["points"])
    assert_same(setup, run(setup._replace(decay=0.0)), plain)
    if "pruning" in setup:  # the run without an EMA does not show what was averaged before the mask
        return

    def recursion(values):
        averages = [values[0]]
        for x in values[1:]:
            averages.append(setup.decay * averages[-1] + (1 - setup.decay) * x)
        return averages

    for name in plain.records[0].readout:
        readouts = [x.readout[name] for x in made.records + made.resized[1:]]
        expected = recursion([x.readout[name] for x in plain.records + plain.resized[1:]])
        if name in ("statistics", "target") or (name == "head" and "personal" in setup):
            each = recursion([x.models[name] for x in plain.records])
            assert_close(setup, [x.models[name] for x in made.records], each, name)
            expected = [aggregate(setup, x) for x in each] + expected[len(each) :]
        assert_close(setup, readouts, expected, name)
    # After a round all workers of these algorithms have the readout, and so its EMA.
    if setup.family in ("all_reduce", "diloco", "federated"):
        last = made.records[STEPS]
        assert_close(setup, last.models["body"][0], last.readout["body"])


def pruning(setup):
    """Every model has the requested sparsity, and a weight that all workers have pruned stays zero."""
    made = run(setup)
    for record in made.records[1:] + made.resized[1:]:
        for name in ("body", "head"):
            zeros, of_workers = record.readout[name] == 0, record.models[name][:LOST] == 0
            assert zeros.mean() >= runs.SPARSITY, name
            assert (of_workers.mean((1, 2)) >= runs.SPARSITY).all(), name
            assert zeros.mean() < 0.9, name
            # Private clients may not tell their masks, and a site knows only its own.
            if "privacy" not in setup and has_all_workers(setup) and record is not made.records[-1]:
                assert zeros[(record.models[name] == 0).all(0)].all(), name


def privacy(setup):
    """One client moves the server by its share of the norm at most, and the readout knows only the server."""
    made, other = run(setup), run(setup, bad=1000.0)
    a, b = (x.records[PERIOD].points for x in (made, other))
    change = np.sqrt(sum(np.sum((a[name][0] - b[name][0]) ** 2) for name in a))
    assert 0 < change <= 2 * runs.NORM / WORKERS
    trainer, _ = runs.programs_of(setup, runs.RESIZED if "resize" in setup else WORKERS)
    mixed = trainer.readout(made.state._replace(local=other.state.local))
    jax.tree.map(assert_array_equal, mixed, trainer.readout(made.state))


def robust(setup):
    """A worker with wrong units spoils no array of the readout, and no other worker."""
    made, clean = run(setup, bad=1000.0), run(setup)
    assert np.abs(made.records[1].readout["body"] - clean.records[1].readout["body"]).max() < 1
    for record in made.records + made.resized:
        for name, x in record.readout.items():
            assert np.abs(x).max() < 10, name
        for name, x in record.points.items():
            assert np.abs(np.delete(x, BAD, axis=0)).max() < 10, name


def compressor(setup):
    """The compressor is in effect, so the other invariant is checked under it; a lossless one is not."""
    exact = run(setup.without("compressor"))
    assert_same(setup, run(setup._replace(sent=1.0)), exact)
    a, b = (x.records[-1].readout["body"] for x in (run(setup), exact))
    assert np.abs(a - b).max() > 1e-3


def faults(setup):
    """A run with a lost worker equals the run without that worker, whatever its data are."""
    others = run(setup.without("faults")._replace(workers=WORKERS - 1))
    assert_same(setup, run(setup, lost=np.nan), others, workers=LOST)


def byzantine(setup):
    """A worker that flips its gradients acts like one whose loss is negated; its head is its own affair."""
    flipped = (0,) if "personal" in setup else (0, 1)
    assert_same(setup, run(setup), run(setup.without("byzantine"), flipped=flipped))


def simulated_time(setup):
    """A clock changes no result, and every step takes as long as that of the slowest worker."""
    assert_same(setup, run(setup), run(setup.without("simulated_time")))
    assert float(run(setup).metrics["simulated_seconds"]) == 2 * STEPS


def schedule_free(setup):
    """The readout is the average x of the iterates z, where gradients are taken at y = (1 - b) z + b x."""
    records, b = run(setup.without("ema")).records, runs.INTERPOLATION
    if "pruning" in setup:  # which sets y to zero without telling the optimizer
        assert np.abs(records[-1].readout["body"] - records[-1].points["body"].mean(0)).max() > 1e-3
        return
    present, x = slice(LOST if "faults" in setup else None), runs.START["body"]
    for t, record in enumerate(records[1:], 1):
        # x_t = (1 - c) x_(t-1) + c z_t with c = 1 / t
        z = (record.points["body"][present].mean(0) - b * (1 - 1 / t) * x) / (1 - b + b / t)
        x = (1 - 1 / t) * x + z / t
        assert_allclose(record.readout["body"], x, rtol=0, atol=1e-5)  # optax keeps c in float32


def accumulation(setup):
    """Microbatches give the result of the whole batch."""
    assert_same(setup, run(setup), run(setup.without("accumulation")))


def compute_dtype(setup):
    """The loss is computed in that dtype, and the state keeps its own."""
    made = run(setup)
    assert made.metrics["workers"]["bytes_of_a_number"].max() == 4
    assert {x.dtype for x in jax.tree.leaves(made.records)} == {np.dtype(float)}
    assert_same(setup, made, run(setup.without("compute_dtype")))


def fsdp(setup):
    """Each device holds half of every matrix, and the results are the same."""
    made = run(setup)
    for x in jax.tree.leaves(made.state):
        assert x.shape[-2:] != (4, 4) or x.sharding.shard_shape(x.shape)[-2:] == (2, 4)
    assert_same(setup, made, run(setup.without("fsdp")))


def spreading(setup):
    """Twice the devices give the same results."""
    made, alone = run(setup), run(setup.without("spreading"))
    assert len(made.state.step.devices()) == 2 * len(alone.state.step.devices())
    assert_same(setup, made, alone)


def resize(setup):
    """A resize keeps the readout, and training continues."""
    made = run(setup)
    for name, x in made.records[-1].readout.items():
        assert_close(setup, made.resized[0].readout[name], x, name)
    assert (made.resized[-1].readout["body"] != made.resized[0].readout["body"]).any()
    assert int(made.state.step) == STEPS + PERIOD


def joint(setup):
    """Sites train the model of one launch."""
    names = {*runs.start(setup)} - {"target"}  # which a site updates before its outer step
    assert_same(
        setup, run(setup), run(setup.without("joint")), fields=["points", "readout"], names=names
    )


def after_update(setup):
    """A target follows each worker's updated weights, and the training does not notice."""
    assert_same(setup, run(setup), run(setup.without("after_update")))
    each, records = np.zeros((WORKERS, 4)), run(setup.without("ema")).records
    for record in records[1 : PERIOD if "joint" in setup else None]:
        each = (each + record.points["body"][:, 0]) / 2
        assert_close(setup, record.models["target"][:LOST], each[:LOST])
        if has_all_workers(setup):
            assert_close(setup, record.readout["target"], aggregate(setup, each))


def skipping(setup):
    """A guard changes no finite step, and keeps the NaN of a worker's data out of the whole state."""
    assert_same(setup, run(setup), run(setup.without("skipping")))
    for path, x in jax.tree.leaves_with_path(run(setup, bad=np.nan).state):
        assert x.dtype not in (np.float32, np.float64) or not np.isnan(x).any(), path
    if setup.family == "all_reduce" and setup.features <= {"skipping", "personal", "mutable"}:
        records = run(setup, bad=np.nan).records
        for old, new in itertools.pairwise(records):  # All arrays of all workers skip together.
            assert len({np.array_equal(old.models[x], new.models[x]) for x in old.models}) == 1
