"""Sets a mesh, trains a run with FSDP and an evaluation, and predicts with the model in its folder."""

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd

jax.set_mesh(jax.make_mesh((8,), ("data",)))
x = np.random.default_rng(0).normal(size=(16, 8)).astype(np.float32)


def measure(weights, x):
    return {"error": (x @ weights - 1) ** 2}


task = jd.tasks.Task(
    init=lambda key: jnp.zeros(8),
    loss_fn=lambda weights, x: jnp.mean(measure(weights, x)["error"]),
    stream=jd.data.Stream(x, jd.data.split.iid(16, 2, seed=0), batch_size=8, seed=0),
    evaluations={"test": jd.tasks.evaluation.mean(measure, x, batch_size=12)},
    predict=lambda weights, x: x @ weights,
    example=x[:1],
)
experiment = jd.Experiment(
    algorithm=jd.all_reduce(optax.sgd(0.1)),
    task=task,
    steps=3,
    workers=2,
    execution=jd.Execution(model_axes=(("fsdp", 4),)),
    writers=(),
)
outcome = jd.train(experiment, "run", verbose=False)

weights = np.zeros(8)
for _ in range(3):
    weights -= 0.1 * 2 * x.T @ (x @ weights - 1) / 16
np.testing.assert_allclose(outcome.last["test/error"], np.mean((x @ weights - 1) ** 2), rtol=1e-5)
np.testing.assert_allclose(jd.load_model("run").predict(x), x @ weights, atol=1e-5)
print("OK")
