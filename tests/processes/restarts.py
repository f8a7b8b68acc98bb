"""One process of a job that restores, trains and saves; what it saw is printed as JSON, a line each.

    python tests/processes/restarts.py SAVE STEPS FIRST [FOLDER ...]

Restores every FOLDER, goes on from the last one (or from the beginning) at step FIRST, and after STEPS steps
saves to SAVE: behind the loop, and once more as a URL.
"""

import hashlib
import json
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.experimental import multihost_utils

import jaxdist as jd
from jaxdist.checkpoint import checkpoint, orbax_arrays
from jaxdist.checkpoint.async_save import open_saver
from jaxdist.processes import coordinator
from jaxdist.processes.global_arrays import whole_array

WORKERS, BATCH, EPOCH = 12, 2, 8


def digest(state):
    """A few digits of all bits of a state."""
    arrays = orbax_arrays.collect_arrays(orbax_arrays.leaves_with_paths(state))
    whole = [whole_array(x).tobytes() for x in arrays.values()]
    return hashlib.sha256(b"".join(whole)).hexdigest()[:16]


def log(**line):
    print(json.dumps(line), flush=True)


def no_program(name):
    raise AssertionError(f"a save met the others in a program on the devices: {name}")


def main(save, steps, first, *folders):
    coordinator.join()
    multihost_utils.sync_global_devices = no_program
    draw = np.random.default_rng(0)
    count = WORKERS * BATCH * EPOCH
    examples = {"x": draw.normal(size=(count, 3)).astype(np.float32), "id": np.arange(count)}
    examples["id"] = examples["id"].astype(np.int32)
    parts = jd.data.split.iid(count, WORKERS, seed=0)
    stream = jd.data.Stream(examples, parts, batch_size=BATCH, seed=0)

    def loss(params, batch, key):
        noise = jax.random.normal(key, (3,))
        return jnp.mean((batch["x"] @ params - 1.0) ** 2) + 0.01 * noise @ params, {}

    algorithm = jd.gossip(optax.sgd(0.1, momentum=0.9), jd.topology.ring(WORKERS))
    trainer = jd.execute(algorithm, loss, workers=WORKERS, reproducible=True)
    state = trainer.init(jnp.zeros(3))
    for folder in folders:
        restored = checkpoint.restore(folder, state)
        log(restored=folder, step=restored.step, digest=digest(restored.state))
        state = restored.state
    last = int(first) + int(steps)
    with open_saver(f"{save}/disk", keep=2) as saver:
        for step in range(int(first), last):
            batch = trainer.put_batch(stream.batch(step))
            shards = [np.asarray(shard.data).ravel() for shard in batch["id"].addressable_shards]
            log(ids=np.concatenate(shards).tolist())
            state, _ = trainer.step(state, batch)
            if step >= last - 2:
                saver.save(step + 1, state)
    checkpoint.save(f"file://{save}/url", last, state)
    log(saved=last, digest=digest(state))


if __name__ == "__main__":
    main(*sys.argv[1:])
