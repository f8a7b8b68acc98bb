"""A wrong argument gets one line that names the argument and its value."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import jaxdist as jd
from jaxdist import worker
from jaxdist.checkpoint.retention import check_keep
from jaxdist.data import checks as data_checks
from jaxdist.data.parallel.mapping import map_test_examples
from jaxdist.data.process_local import ProcessLocal
from jaxdist.data.shard_order import ShardOrder
from jaxdist.run.evaluation.merged_results import MergedResults

SGD = jd.all_reduce(optax.sgd(0.1))
X = np.ones((8, 2), np.float32)


def loss_fn(params, batch, key):
    return jnp.mean(jax.tree.leaves(batch)[0] @ params["w"]), {}


def train(algorithm=SGD, loss=loss_fn, batch=X, call="step", **options):
    trainer = jd.execute(algorithm, loss, **options)
    return getattr(trainer, call)(trainer.init({"w": np.ones(2, np.float32)}), batch)


def train_with_update(update):
    """Trains with an algorithm whose new state is `update(state)`."""
    algorithm = jd.Algorithm(
        name="mine",
        init=lambda params: jd.State(jnp.int32(0), params, ()),
        gradient_at=lambda state: state.shared,
        update=lambda grads, state, **_: update(state),
        readout=lambda state: state.shared,
    )
    train(algorithm, batch=X[:2], workers=2)


def train_with_metric(metric):
    train(loss=lambda *arguments: (loss_fn(*arguments)[0], {"metric": metric}))


def make_stream(**options):
    return jd.data.Stream(X, [range(4), range(4, 8)], **{"batch_size": 2, "seed": 0} | options)


def make_order(**options):
    return ShardOrder([4, 4], **{"workers": 2, "batch_size": 2, "seed": 0} | options)


UNEQUAL_STEPS = np.ones((2, 8, 2), np.float32), np.ones((3, 8), np.float32)
CASES = {
    "^jd.execute was given 'diloco', which is not": lambda: train("diloco"),
    r"^the batches have the shapes \[\(2, 8, 2\), \(3, 8\)\]": lambda: train(
        batch=UNEQUAL_STEPS, call="steps"
    ),
    r"numbers of steps: \[2, 3\]; stack every leaf to \[steps, workers": lambda: train(
        batch=UNEQUAL_STEPS, call="steps", workers=8
    ),
    r"^sharding names the parameter 'v', which is not among \['w'\]": lambda: train(
        sharding={"v": P("model")}, mesh=jd.make_mesh((4, 2), ("data", "model"))
    ),
    "^the algorithm's update returned tuple, expected State": lambda: train_with_update(tuple),
    "^the algorithm's update returned step 1, expected an int32": lambda: train_with_update(
        lambda state: state._replace(step=1)
    ),
    r"changed the structure of the state from .*\(\).* to .*'new'": lambda: train_with_update(
        lambda state: state._replace(local={"new": state.step})
    ),
    r"^all_to_all was given shape \(3,\); its leading axis must have size 2": lambda: (
        train_with_update(lambda state: worker.all_to_all(jnp.ones(3)))
    ),
    r"^reduce_scatter was given shape \(2, 3\).* axis 1 .* the 2 workers": lambda: (
        train_with_update(lambda state: worker.reduce_scatter(jnp.ones((2, 3)), axis=1))
    ),
    "^jd.metrics.Sum has a complex value": lambda: train_with_metric(jd.metrics.Sum(1j)),
    r"^jd.metrics.Mean has a value of shape \(2,\) and a weight of shape \(8, 2\)": lambda: (
        train_with_metric(jd.metrics.Mean(X[0], weight=X))
    ),
    "^as_optax needs the parameters": lambda: jd.as_optax(SGD, axis_name="i").update(X, None),
    "^the evaluation 'test' has no batches": lambda: MergedResults("test", "sum").result(),
    r"'test' returned PyTreeDef\(\*\) for one batch and PyTreeDef\(\[\*\]\)": lambda: MergedResults(
        "test", "sum"
    ).check_structure([X], jax.tree.structure(X)),
    "^accumulate=0": lambda: jd.Execution(accumulate=0).make_mesh(2, batch_size=4),
    "^keep.newest=0": lambda: check_keep(jd.checkpoint.Keep(newest=0)),
    "^keep.every=0": lambda: check_keep(jd.checkpoint.Keep(every=0)),
    "^batch_size=0": lambda: make_stream(batch_size=0),
    "^batch_size=-1": lambda: make_order(batch_size=-1),
    "^batch_size=-2": lambda: map_test_examples(X, abs, batch_size=-2),
    "^workers=0": lambda: make_order(workers=0),
    "^open_shards=0": lambda: make_order(open_shards=0),
    r"^batch\(-1\): expected a step of at least 0": lambda: make_order().find_slots(-1),
    "^map_examples got a list": lambda: jd.data.map_examples([X], abs),
    "^function='flip': expected a function": lambda: jd.data.map_examples(make_stream(), "flip"),
    r"^the arrays of the test examples have the lengths \[\(2,\), \(8,\)\]": lambda: (
        map_test_examples((X, X[0]), abs, batch_size=2)
    ),
    "^this process has 3 of 8 workers, and its stream is for 2": lambda: ProcessLocal(
        make_stream(), workers=8
    ).batch(0, workers=[0, 1, 2]),
    r"^batch\['x'\] has shape \(8, 0\): expected one or more": lambda: data_checks.check_examples(
        {"x": X[:, :0]}
    ),
    r"^batch\[0\] has type <U4: expected numbers": lambda: data_checks.check_examples(
        (np.array([["text"]]),)
    ),
}


@pytest.mark.parametrize("message", CASES)
def test_a_wrong_argument_is_named(message):
    with pytest.raises(jd.Refused, match=message):
        CASES[message]()


@pytest.mark.parametrize("allow", ["everything", ["split_batch", "typo"], True])
def test_allow_takes_only_the_names_of_refusals(allow):
    with pytest.raises(jd.Refused, match=r"allow=.*: expected one or several of .*split_batch"):
        jd.execute(jd.all_reduce(optax.sgd(0.1)), lambda w, x: w.sum(), allow=allow)
