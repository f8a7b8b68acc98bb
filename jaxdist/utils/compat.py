"""The private names of other libraries that jaxdist uses, each with a fallback.

A library may rename or remove a private name in any release. So each one is imported only when it is needed.
If it is missing, its function here warns once and returns None, and the caller does without it. They are all
present in the versions of constraints.txt.
"""

import functools
import sys
import warnings
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

from jaxdist.utils.annotations import read_signature

# These two are only compared with other names. If JAX changes them, a diagnosis is less precise.
HOST_CALLBACK = "_wrapped_callback"  # the function through which JAX runs host callbacks
BACKEND_LOGGER = "jax._src.xla_bridge"

WARNING = "jaxdist cannot use the private name"


def _optional(name: str, *, consequence: str) -> Callable[[Callable[[], Any]], Callable[[], Any]]:
    """Decorates a function that finds a private name: it runs once, and gives None if the name is gone."""

    def decorate(find: Callable[[], Any]) -> Callable[[], Any]:
        @functools.cache
        @functools.wraps(find)
        def cached() -> Any:
            try:
                return find()
            except (ImportError, AttributeError, TypeError) as error:
                warnings.warn(
                    f"{WARNING} {name} of the installed version ({error}). "
                    f"{consequence} Upgrade jaxdist, or install the versions in its constraints.txt.",
                    RuntimeWarning,
                    stacklevel=2,
                )
                return None

        return cached

    return decorate


def _require(value: Any, *attributes: str) -> Any:
    """Returns the value, or raises AttributeError if it lacks one of these attributes."""
    for attribute in attributes:
        getattr(value, attribute)
    return value


@_optional(
    "jax._src.distributed.global_state",
    consequence="Several processes reach their coordinator through Orbax instead.",
)
def distributed_state() -> Any:
    """JAX's record of `jax.distributed.initialize`: the coordinator's client and the process numbers."""
    from jax._src import distributed

    fields = "client", "process_id", "num_processes", "coordinator_address"
    return _require(distributed.global_state, *fields)


@_optional(
    "jax._src.lib._jax.make_gloo_tcp_collectives",
    consequence="Processes on the CPUs of one host also listen on its network address.",
)
def gloo_module() -> Any:
    """The module with which JAX opens the sockets for collectives between CPUs."""
    from jax._src import lib

    return _require(vars(lib).get("_jax"), "make_gloo_tcp_collectives")


@_optional(
    "multiprocessing.context._default_context",
    consequence="A DataLoader may start its processes by the fork server.",
)
def mark_default_context() -> Any:
    """Gives the default start method a context object of its own, which behaves like the usual one."""
    import multiprocessing

    context = cast(Any, multiprocessing).context
    holder = _require(vars(context).get("_default_context"), "_default_context")
    holder._default_context = type(holder._default_context)()
    return holder


@_optional(
    "orbax.checkpoint.multihost.get_jax_distributed_client",
    consequence="Only a single process can train.",
)
def orbax_client_getter() -> Any:
    """The function by which Orbax finds the coordinator's client, which it needs for its own barriers."""
    import orbax.checkpoint as ocp

    return ocp.multihost.get_jax_distributed_client


@_optional(
    "jax.interpreters.partial_eval.dce_jaxpr",
    consequence="Dead code is not removed inside of loops and branches, which can take more time and memory.",
)
def dce_jaxpr() -> Any:
    """JAX's dead code elimination: `(jaxpr, used_outputs)` -> the smaller jaxpr and its used inputs."""
    from jax.interpreters.partial_eval import dce_jaxpr

    read_signature(dce_jaxpr).bind("jaxpr", "used_outputs")
    return dce_jaxpr


@_optional(
    "orbax.checkpoint._src.arrays.subchunking.choose_chunk_shape",
    consequence="Large arrays whose number of rows has no small divisor are saved slowly.",
)
def subchunking() -> Any:
    """The module of Orbax whose `choose_chunk_shape` cuts an array into chunks."""
    from orbax.checkpoint._src.arrays import subchunking

    arguments = [*read_signature(subchunking.choose_chunk_shape).parameters]
    if arguments[:4] != ["global_shape", "write_shape", "dtype", "target_byte_size"]:
        raise ImportError(f"its arguments are {', '.join(arguments)}")
    return subchunking


@_optional(
    "orbax.checkpoint._src.metadata.tree.InternalTreeMetadata",
    consequence="Your own checkpoints of Orbax may fail to restore a model that has an nnx.List.",
)
def orbax_trees() -> Any:
    """The module of Orbax that rebuilds a tree from its paths, and the class that stores these paths."""
    from orbax.checkpoint._src.metadata import tree
    from orbax.checkpoint._src.tree import utils

    return SimpleNamespace(
        utils=_require(utils, "from_flattened_with_keypath"),
        metadata=_require(tree.InternalTreeMetadata, "as_nested_tree", "to_json"),
    )


@_optional(
    "_batch_size or _batch_fn of grain.MapDataset.batch",
    consequence="Each process reads whole batches, and not only the examples of its own workers.",
)
def grain_batching() -> Any:
    """Returns a function that gives the batch size and batch function of a batched Grain `MapDataset`."""
    import grain

    def batching(dataset: Any) -> tuple[int, Any]:
        return dataset._batch_size, dataset._batch_fn

    batching(grain.MapDataset.source([0]).batch(1))
    return batching


@_optional(
    "_shard_options of grain.DataLoader",
    consequence="A loader that gives a run only one shard of the data is not rejected.",
)
def grain_shard_options() -> Any:
    """Returns a function that gives the `ShardOptions` of a Grain `DataLoader`."""
    import grain

    def get_options(loader: Any) -> Any:
        return loader._shard_options

    source: Any = [0]
    sampler = grain.samplers.IndexSampler(1, grain.sharding.NoSharding())
    get_options(grain.DataLoader(data_source=source, sampler=sampler))
    return get_options


@_optional(
    "_sync_lookup_bucket_layout of gcsfs",
    consequence="Zonal buckets, in which checkpoints are not safe, are not recognized.",
)
def is_zonal() -> Any:
    """Returns `is_zonal(store, bucket)`, which asks gcsfs's extended file system if a bucket is zonal."""
    from gcsfs.extended_gcsfs import ExtendedGcsFileSystem

    extended: Any = ExtendedGcsFileSystem
    if hasattr(extended, "_sync_lookup_bucket_type"):  # gcsfs 2026.10
        return lambda store, bucket: "ZONAL" in str(store._sync_lookup_bucket_type(bucket))
    _require(extended, "_sync_lookup_bucket_layout")
    return lambda store, bucket: store._sync_lookup_bucket_layout(bucket).is_zonal


@_optional(
    "_cache_size of a function under jax.jit",
    consequence="jd.testing.check cannot count how often a step is compiled.",
)
def jit_cache_size() -> Any:
    """Returns a function that counts the programs compiled for a jitted function."""
    import jax

    _require(jax.jit(abs), "_cache_size")
    return lambda jitted: jitted._cache_size()


@_optional(
    "optax.contrib._muon.orthogonalize_via_newton_schulz",
    consequence="Muon sends several times the bytes between the devices of a worker.",
)
def muon() -> Any:
    """The module of optax in which Muon looks up its Newton-Schulz iteration."""
    from optax.contrib import _muon

    signature = read_signature(_muon.orthogonalize_via_newton_schulz)
    signature.bind_partial(x=None, dimension_numbers=None)
    return _muon


@_optional(
    "jax._src.cudnn.fused_attention_stablehlo",
    consequence="cuDNN gets documents as a mask, and with FSDP your own calls of it need jax.shard_map.",
)
def cudnn_attention() -> Any:
    """JAX's function for cuDNN's attention, which has the packed layout, and the primitives of its kernel."""
    from jax._src.cudnn import fused_attention_stablehlo as module

    packed = dict.fromkeys(("q_seqlen", "kv_seqlen", "q_offsets", "kv_offsets"))
    read_signature(module.dot_product_attention).bind_partial(**packed, scale=1, mask_type=0)
    return SimpleNamespace(
        dot_product_attention=module.dot_product_attention,
        MaskType=module.MaskType,
        primitives=(
            module._dot_product_attention_fwd_p_wrapper,
            module._dot_product_attention_bwd_p_wrapper,
        ),
    )


@_optional(
    "jax._src.shard_map._shmap_checks and other readers of meshes",
    consequence="A model must write P(...) in place of NamedSharding(mesh, P(...)), and call "
    "jax.shard_map without mesh=.",
)
def mesh_readers() -> Any:
    """The modules of JAX that read the mesh of a constraint, of a `shard_map` and of `out_sharding=`."""
    from jax._src import pjit, shard_map, sharding_impls

    read_signature(pjit._create_sharding_for_array).bind("mesh", "sharding", "name", "api")
    read_signature(pjit._get_new_mesh).bind("axes", "type", "name", shardings=None)
    for function, position in ((shard_map._shmap_checks, 0), (shard_map._check_specs_vs_args, 1)):
        if [*read_signature(function).parameters][position] != "mesh":
            raise ImportError(f"{function.__name__} has other arguments")

    # Each of these modules has imported the function under its own name.
    canonicalize = sharding_impls.canonicalize_sharding
    modules = [x for name, x in sys.modules.copy().items() if name.startswith("jax._src.")]
    operations = [x for x in modules if vars(x).get("canonicalize_sharding") is canonicalize]
    return SimpleNamespace(
        pjit=pjit, maps=shard_map, map_primitive=shard_map.shard_map_p, operations=operations
    )


@_optional(
    "jax._src.interpreters.mlir.lower_with_sharding_in_types",
    consequence="A step with workers on a mesh with further axes takes longer to compile.",
)
def lowering() -> Any:
    """The module of JAX that gives each lowered operation the sharding of its type."""
    from jax._src.interpreters import mlir

    read_signature(mlir.lower_with_sharding_in_types).bind("context", "operation", "type")
    return mlir


@_optional(
    "jax._src.mesh.thread_resources",
    consequence="jd.execute does not see the mesh of `with mesh:`; pass it as mesh=.",
)
def thread_resources() -> Any:
    """JAX's record of the mesh that `with mesh:` has entered."""
    from jax._src import mesh

    _require(mesh.thread_resources.env, "physical_mesh")
    return mesh.thread_resources


@_optional(
    "threading._register_atexit",
    consequence="A script that does not close its jd.Site may wait for the other sites at its end, "
    "and any script for its data loading processes.",
)
def register_before_threads_end() -> Any:
    """Like `atexit.register`, for a function that runs before Python waits for other threads."""
    import threading

    return _require(threading)._register_atexit
