"""A data-parallel loop with `jax.pmap`, and the same training with jaxdist: the losses are equal.

    python examples/pmap_to_jaxdist.py [--steps 100]

`pmap` needs a batch with an axis of devices, and jaxdist takes the batch as it is. To change the algorithm,
for example to DiLoCo, you name it and a `worker_axis`.

It prints:

    step    pmap  jaxdist
       0  2.2886   2.2886
      25  0.3557   0.3557
      50  0.1804   0.1804
      75  0.1137   0.1137
"""

import math

import jax
import optax
import tyro

import jaxdist as jd

BATCH_SIZE = 256


def train_with_pmap(task, optimizer, *, steps: int) -> list[float]:
    """The classic loop: each device has a part of the batch, and `pmean` averages the gradients."""
    devices = jax.local_devices()[: math.gcd(BATCH_SIZE, jax.local_device_count())]

    def train_step(params, opt_state, batch):
        (loss, _), grads = jax.value_and_grad(task.loss_fn, has_aux=True)(params, batch, None)
        loss, grads = jax.lax.pmean((loss, grads), "device")
        updates, opt_state = optimizer.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state, loss

    mapped = jax.pmap(train_step, "device", in_axes=(None, None, 0), out_axes=None, devices=devices)
    params = task.init(jax.random.key(0))
    opt_state = optimizer.init(params)

    losses = []
    for step in range(steps):
        batch = task.stream.batch(step)
        device_batches = jax.tree.map(lambda x: x.reshape(len(devices), -1, *x.shape[1:]), batch)
        params, opt_state, loss = mapped(params, opt_state, device_batches)
        losses.append(float(loss))
    return losses


def train_with_jaxdist(task, optimizer, *, steps: int) -> list[float]:
    """The same training: jaxdist replicates the model, averages the gradients and compiles the step."""
    trainer = jd.execute(jd.all_reduce(optimizer), task.loss_fn)
    state = trainer.init(task.init(jax.random.key(0)))

    losses = []
    for step in range(steps):
        state, metrics = trainer.step(state, task.stream.batch(step))
        losses.append(float(metrics["loss"]))
    return losses


def main(*, steps: int = 100) -> None:
    """Trains twice and prints the losses side by side."""
    task = jd.tasks.digits(batch_size=BATCH_SIZE)
    optimizer = optax.sgd(0.1, momentum=0.9)
    pmap_losses = train_with_pmap(task, optimizer, steps=steps)
    jaxdist_losses = train_with_jaxdist(task, optimizer, steps=steps)

    jd.processes.print_once("step    pmap  jaxdist")
    for step in range(0, steps, max(steps // 4, 1)):
        jd.processes.print_once(f"{step:4d}  {pmap_losses[step]:.4f}   {jaxdist_losses[step]:.4f}")


if __name__ == "__main__":
    jd.processes.initialize()  # connects the hosts of a TPU slice; does nothing on a laptop
    tyro.cli(main)
