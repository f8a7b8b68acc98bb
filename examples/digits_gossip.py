"""Eight workers learn handwritten digits by gossip: one neighbor per step, no server.

    python examples/digits_gossip.py [--workers 8] [--steps 600]

Runs on any number of devices: eight workers can share one CPU, or use one chip each. Prints the test
accuracy of the mean model and of the worst worker, the consensus distance, and the bytes sent per worker.
"""

import argparse
import time

import jax
import jax.numpy as jnp
import optax

import jaxdist as jd


def main() -> None:
    """Trains the workers, and prints the results."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--workers", type=int, default=8, help="how many workers (default 8)")
    parser.add_argument("--steps", type=int, default=600, help="steps to train (default 600)")
    args = parser.parse_args()

    digits = jd.data.digits.load()
    shards = jd.data.split.iid(digits.train_labels, args.workers, seed=0)
    arrays = {"image": digits.train_images, "label": digits.train_labels}
    stream = jd.data.Stream(arrays, shards, batch_size=32, seed=0)

    model = jd.models.MLP()

    def logits_of(params, image):
        # Pixels are integers from 0 to 16.
        return model.apply({"params": params}, image.astype(jnp.float32) / 16)

    def loss_fn(params, batch, key):
        logits = logits_of(params, batch["image"])
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch["label"])
        return losses.mean(), {}

    def accuracy(params, batch):
        logits = logits_of(params, batch["image"])
        return jnp.mean(jnp.argmax(logits, -1) == batch["label"])

    topology = jd.topology.one_peer_exponential(args.workers)
    algorithm = jd.gossip(optax.sgd(0.1, momentum=0.9), topology)
    trainer = jd.execute(algorithm, loss_fn, workers=args.workers, seed=0)
    params = model.init(jax.random.key(0), jnp.zeros((1, 8, 8, 1)))["params"]
    state = trainer.init(params)
    jd.processes.print_once(
        f"{topology}; {trainer.mesh.size} x {trainer.mesh.devices.flat[0].device_kind}"
    )

    began = time.monotonic()
    for step in range(args.steps):
        state, metrics = trainer.step(state, stream.batch(step))
        if (step + 1) % 100 == 0:
            jd.processes.print_once(f"step {step + 1:4d}  loss {float(metrics['loss']):.4f}")
    seconds = time.monotonic() - began

    test = {"image": digits.test_images, "label": digits.test_labels}
    measured = trainer.evaluate(state, accuracy, test)
    spread = jax.tree.map(
        lambda x, mean: jnp.sum((x - mean[None]) ** 2) / args.workers,
        trainer.gradient_at(state),
        trainer.readout(state),
    )
    sent = sum(algorithm.bytes_per_step(params, step) for step in range(args.steps))
    jd.processes.print_once(f"test accuracy          {float(measured.readout):.4f}")
    jd.processes.print_once(f"  of the worst worker  {float(measured.workers.min()):.4f}")
    jd.processes.print_once(
        f"consensus distance     {float(jnp.sqrt(sum(jax.tree.leaves(spread)))):.2e}"
    )
    jd.processes.print_once(f"bytes sent per worker  {sent:,}")
    jd.processes.print_once(f"seconds                {seconds:.1f}")


if __name__ == "__main__":
    jd.processes.initialize()  # connects the hosts of a TPU slice; does nothing on a laptop
    main()
