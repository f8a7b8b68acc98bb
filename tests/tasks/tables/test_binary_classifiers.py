"""Tasks on tables: logistic regression equals scikit-learn, and hospitals keep their patients."""

import jax
import numpy as np
import optax
import pytest
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import roc_auc_score

import jaxdist as jd

TABLE = jd.data.breast_cancer.load()


def trained(algorithm, task, steps):
    """The log-odds of the test patients after some steps."""
    trainer = jd.execute(algorithm, task.loss_fn, workers=5)
    state = trainer.init(task.init(jax.random.key(0)))
    for step in range(steps):
        state, _ = trainer.step(state, task.stream.batch(step))
    return np.asarray(task.predict(trainer.readout(state), TABLE.test_features))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:'C' was deprecated:FutureWarning")  # by scikit-learn 1.10
@pytest.mark.parametrize("method", ["lbfgs", "all_reduce"])
@pytest.mark.essential
def test_a_logistic_regression_equals_that_of_scikit_learn(method):
    penalty = 0.01
    theirs = LogisticRegression(C=1 / (penalty * len(TABLE.train_labels)), tol=1e-8, max_iter=1000)
    theirs.fit(TABLE.train_features, TABLE.train_labels)
    expected = theirs.decision_function(TABLE.test_features)
    if method == "lbfgs":  # to the minimum, of all patients at every step
        task = jd.tasks.hospitals(5, batch_size=None, penalty=penalty)
        logits = trained(jd.lbfgs(), task, 40)
        np.testing.assert_allclose(logits, expected, atol=0.01)
    else:  # minibatches of hospitals that differ in size
        task = jd.tasks.hospitals(5, penalty=penalty)
        logits = trained(jd.all_reduce(optax.sgd(0.1)), task, 300)
    score = [roc_auc_score(TABLE.test_labels, x) for x in (logits, expected)]
    assert score[0] == pytest.approx(score[1], abs=0.002)


@pytest.mark.medium
@pytest.mark.parametrize("batch_size", [16, None])
def test_the_mean_loss_of_unequal_hospitals_is_that_of_all_patients(batch_size):
    task = jd.tasks.hospitals(5, batch_size=batch_size)
    params, key = task.init(jax.random.key(0)), jax.random.key(1)
    if batch_size is None:
        batch = task.stream.batch(0)
        shards = [jax.tree.map(lambda x, w=w: x[w], batch) for w in range(5)]
    else:  # the expected batch of a hospital is its shard
        stream = task.stream
        shards = [jax.tree.map(lambda x, s=s: x[s], stream.examples) for s in stream.shards]
    logits = task.predict(params, TABLE.train_features)
    losses = optax.sigmoid_binary_cross_entropy(logits, TABLE.train_labels.astype(np.float32))
    expected = losses.mean() + 0.005 * np.square(params["Dense_0"]["kernel"]).sum()
    loss = jax.jit(task.loss_fn)
    mean = np.mean([loss(params, shard, key)[0] for shard in shards])
    assert mean == pytest.approx(float(expected), rel=1e-5)


def test_the_test_patients_of_a_hospital_are_like_its_training_patients():
    train, test = [], []
    for seed in range(10):
        task = jd.tasks.hospitals(5, seed=seed)
        shards = task.stream.shards
        assert sorted(np.concatenate(shards).tolist()) == list(range(379))
        examples, _ = next(iter(task.evaluations["test"].batches()))
        real = examples["weight"] > 0
        assert real.sum() == 190
        for diagnosis in (0, 1):
            train += [(TABLE.train_labels[shard] == diagnosis).sum() for shard in shards]
            test += ((examples["label"] == diagnosis) & real).sum(1).tolist()
    # 0.88; test patients of another split with the same settings would give 0.25.
    assert np.corrcoef(train, test)[0, 1] > 0.7
    assert max(train) > 5 * min(train)
