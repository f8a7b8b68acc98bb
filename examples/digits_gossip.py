"""Eight workers learn handwritten digits by gossip: one neighbor per step, no server.

    python examples/digits_gossip.py [--workers 8] [--steps 600]

Runs on any number of devices: eight workers can share one CPU, or use one chip each. Prints the test
accuracy of the mean model and of the worst worker, the consensus distance, and the bytes sent per worker.
"""

import argparse
import time
from typing import Any

import jax
import jax.numpy as jnp
import optax

import jaxdist as jd


def main() -> None:
    """Trains the workers, and prints the results."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--workers", type=int, default=8, help="how many workers (default 8)")
    parser.add_argument("--steps", type=int, default=600, help="steps to train (default 600)")
    args = parser.parse_args()

    digits = jd.data.digits.load()
    shards = jd.data.split.iid(digits.train_labels, args.workers, seed=0)
    arrays = {"image": digits.train_images, "label": digits.train_labels}
    stream = jd.data.Stream(arrays, shards, batch_size=32, seed=0)

    model = jd.models.MLP()

    def compute_logits(params, image) -> Any:
        # Pixels are integers from 0 to 16.
        return model.apply({"params": params}, image.astype(jnp.float32) / 16)

    def loss_fn(params, batch, key):
        logits = compute_logits(params, batch["image"])
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch["label"])
        return losses.mean(), {}

    def accuracy(params, batch):
        logits = compute_logits(params, batch["image"])
        return jnp.mean(jnp.argmax(logits, -1) == batch["label"])

    topology = jd.topology.one_peer_exponential(args.workers)
    algorithm = jd.gossip(optax.sgd(0.1, momentum=0.9), topology)
    trainer = jd.execute(algorithm, loss_fn, workers=args.workers, seed=0)
    params = model.init(jax.random.key(0), jnp.zeros((1, 8, 8, 1)))["params"]
    state = trainer.init(params)
    device_kind = trainer.mesh.devices.flat[0].device_kind
    jd.processes.print_once(f"{topology}; {trainer.mesh.size} x {device_kind}")

    start_time = time.monotonic()
    for step in range(args.steps):
        state, metrics = trainer.step(state, stream.batch(step))
        if (step + 1) % 100 == 0:
            jd.processes.print_once(f"step {step + 1:4d}  loss {float(metrics['loss']):.4f}")
    seconds = time.monotonic() - start_time

    test = {"image": digits.test_images, "label": digits.test_labels}
    accuracies = trainer.evaluate(state, accuracy, test)

    # The consensus distance says how far the workers' models are from their mean.
    squared_distances = jax.tree.map(
        lambda x, mean: jnp.sum((x - mean[None]) ** 2) / args.workers,
        trainer.gradient_at(state),
        trainer.readout(state),
    )
    distance = jnp.sqrt(sum(jax.tree.leaves(squared_distances)))
    bytes_sent = trainer.bytes_sent(state) or 0

    jd.processes.print_once(f"test accuracy          {float(accuracies.readout):.4f}")
    jd.processes.print_once(f"  of the worst worker  {float(accuracies.workers.min()):.4f}")
    jd.processes.print_once(f"consensus distance     {float(distance):.2e}")
    jd.processes.print_once(f"bytes sent per worker  {bytes_sent:,}")
    jd.processes.print_once(f"seconds                {seconds:.1f}")


if __name__ == "__main__":
    jd.processes.initialize()  # connects the hosts of a TPU slice; does nothing on a laptop
    main()
