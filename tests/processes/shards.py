"""One process of a job that saves or restores a state; prints as JSON what it holds, and how long it waited.

    python tests/processes/shards.py URL BYTES [STEP]

The state has BYTES for each of four workers, and as many that all share. With STEP it is saved in a thread,
else it is restored.
"""

import hashlib
import json
import sys
import time

import jax
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

from jaxdist import checkpoint
from jaxdist.checkpoint.async_save import open_saver
from jaxdist.processes import coordinator


def main(url, size, step=""):
    coordinator.join()
    mesh = jax.make_mesh((jax.device_count(),), ("worker",))
    whole = np.random.default_rng(0).integers(2**32, size=(5, int(size) // 4), dtype=np.uint32)

    def placed(rows, *axes):
        sharding = NamedSharding(mesh, PartitionSpec(*axes))
        return jax.make_array_from_callback(rows.shape, sharding, rows.__getitem__)

    state = {"local": placed(whole[:4], "worker"), "shared": placed(whole[4])}
    state["step"] = placed(np.int32(7))
    waited = 0.0
    if step:
        with open_saver(url) as saver:
            began = time.monotonic()
            saver.save(int(step), state)
            waited = time.monotonic() - began
    else:
        like = jax.tree.map(
            lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding), state
        )
        restored = checkpoint.restore(url, like)
        step, state = restored.step, restored.state
    parts = [shard.data for x in jax.tree.leaves(state) for shard in x.addressable_shards]
    digest = hashlib.sha256(b"".join(np.asarray(part).tobytes() for part in parts)).hexdigest()
    print(json.dumps({"step": int(step), "digest": digest, "waited": waited}), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
