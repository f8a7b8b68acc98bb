"""`jd.Execution`: the options of a step that do not depend on the algorithm."""

from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple

import jax
from jax.sharding import Mesh

from jaxdist.errors import Refused
from jaxdist.execution.sharding import state_sharding
from jaxdist.execution.sharding.spreading import SpreadExamples, should_spread
from jaxdist.execution.sharding.worker_axis import count_slices
from jaxdist.processes import threads
from jaxdist.simulation.clock import Clock
from jaxdist.simulation.network import Network
from jaxdist.utils.any_mesh import find_own_device
from jaxdist.utils.arguments import check_count, is_count
from jaxdist.worker import memory
from jaxdist.worker.shapes import ceil_div


class Execution(NamedTuple):
    """Execution options of an experiment, which do not depend on the algorithm; `jd.execute` takes them too.

    Attributes:
      accumulate: split each worker's examples into this many microbatches, computed one after the other.
        The loss, its gradient and the metrics are those of the whole batch, also for a masked mean or a sum.
      compute_dtype: cast floating parameters and examples to this dtype inside the loss
        (`jnp.bfloat16`); the state stays as it is. A product in float16 turns on dynamic loss scaling.
        A `jd.MixedPrecision` exempts some arrays.
      batch_axes: where the leaves of a worker's batch have their examples: a pytree prefix of the batch, like
        `in_axes` of `jax.vmap`. It is 0 for `[examples, ...]` and 1 for `[time, examples, ...]`. None marks
        leaves without examples (class weights, running statistics), which, like single numbers, `accumulate`
        does not split and `compute_dtype` does not cast. Keys missing in a dict default to 0.
      reproducible: give the same bits for any layout of workers on devices and processes. Replaces each
        reduction over workers by a gather, and computes the workers of a device one after the other.
      model_axes: further mesh axes with their sizes, over which one worker is spread: `(("fsdp", 4),)`.
        Used by `jd.Experiment`; `jd.execute` takes the mesh itself.
      sharding: how parameters are split over these axes: a function `(path, shape) -> PartitionSpec`, or a
        pytree of `PartitionSpec` shaped like the parameters. None means the model's own annotations, else the
        largest dimension over an axis named "fsdp".
      overlap: compile a separate branch for each variant of a step, where the algorithm sends something
        different from step to step (a fragment in turn, a time-varying graph). An accelerator then computes
        the gradient while the message is in flight. The results are the same; compile time grows with the
        number of variants. No effect if the message depends on the gradient. On GPUs a model that scans over
        its layers needs it even if all steps are alike; see docs/scale/overlap.md.
      clock: simulated compute times, reported in `metrics["simulated_seconds"]` (see `jd.timed`). Algorithms
        that take a clock themselves always report it.
      network: simulated cost of messages in seconds; needs a clock.
      bucket_bytes: leaves smaller than this are sent together. None means a default for the backend.
      finite: report in `metrics["finite"]`, bool `[workers, 1 + leaves]`, whether each worker's loss
        and each leaf of its gradient, in `jax.tree.leaves` order, is finite. Sends nothing. `"or skipped"`:
        all are true as well if the optimizer skips such steps (`optax.apply_if_finite`), and the worker's
        parameters stay finite.
      gradient_norm: report the L2 norm of the gradient over all leaves: of the mean gradient if the algorithm
        steps along it (`all_reduce`), otherwise of each worker's gradient.
      learning_rate: report the learning rate of an optimizer made by `optax.inject_hyperparams`: that of the
        worker's own optimizer if it has one, otherwise that of the shared optimizer.
      metrics: `"mean"` reports loss and aux averaged over workers; this costs one small all-reduce per step,
        at which workers wait for each other. `"workers"` reports each worker's values in
        `metrics["workers"]`, leaves `[workers, ...]`, and sends nothing. If not all workers take part in
        every step, `metrics["active"]`, bool `[workers]`, marks those that did; the others report zeros.
        A value of `jd.metrics` keeps its wrapper there.
      spread_examples: spread the examples of each worker over the devices that the workers leave idle, also
        across hosts. They form the mesh axis "examples", along which the parameters are replicated. The loss
        still sees the worker's whole batch, so results change only by rounding. `"auto"` spreads them on
        accelerators and over several processes, unless `reproducible` is set.
      compiler_options: options of XLA for the training step, as for `jax.jit`. They take precedence over
        jaxdist's own defaults for GPUs, and the value None leaves an option at XLA's default.
      allow: the name of a refusal to switch off, or several names. An error about a loss that probably does
        not train as it is meant to ends with its name. An ordinary correct program needs none.
      master_weights: keep trained arrays that arrive in bfloat16 or float16 in float32, with their optimizer
        state, because 16 bits round small updates away. The loss and the readout get the original dtype.
      memory_bytes: the memory of a worker on each of its devices. The tiles of logits, the workspace of
        packed attention and the microbatches of DP-SGD are shares of it; it limits nothing else, and tiles do
        not shrink below those for 4 GiB. None means what JAX may use of a device, divided among its workers
        and rounded down to a power of two. A run records that, and keeps it when it resumes on devices that
        have as much.
      parameter_norms: report `parameter_norm`, the L2 norm of a worker's trained arrays after the step, and
        `update_norm`, that of their change in it. The change includes any exchange, such as an outer step.
    """

    accumulate: int = 1
    compute_dtype: Any = None
    batch_axes: Any = 0
    reproducible: bool = False
    model_axes: tuple[tuple[str, int], ...] = ()
    sharding: Any = None
    overlap: bool = False
    clock: Clock | None = None
    network: Network | None = None
    bucket_bytes: int | None = None
    finite: bool | Literal["or skipped"] = False
    gradient_norm: bool = False
    learning_rate: bool = False
    metrics: Literal["mean", "workers"] = "mean"
    spread_examples: SpreadExamples = False
    compiler_options: Mapping[str, Any] | None = None
    allow: str | Sequence[str] = ()
    master_weights: bool = True
    memory_bytes: int | None = None
    parameter_norms: bool = False

    def make_mesh(
        self,
        workers: int,
        *,
        batch_size: int | None = None,
        devices: Sequence[Any] | None = None,
        by_process: bool = False,
    ) -> Mesh:
        """The mesh of a run with these options, for example to load pretrained weights onto it.

        Args:
          workers: the number of workers.
          batch_size: the examples of a worker in a step. If it is known, `spread_examples` takes no more
            devices than get examples.
          devices: the devices to choose from. None means all.
          by_process: whether each worker has to stay in the process that has its data, as with
            `jd.data.ProcessLocal`.
        """
        threads.size_pool()  # This has to happen before JAX initializes its devices.
        available = jax.devices() if devices is None else devices
        is_spread = should_spread(self.spread_examples, available, reproducible=self.reproducible)
        microbatch_size = None
        if batch_size is not None:
            microbatch_size = ceil_div(batch_size, check_count("accumulate", self.accumulate))
        return state_sharding.default_mesh(
            int(workers) if is_count(workers) else 1,  # `check_mesh` rejects an invalid number.
            devices,
            model_axes=self.model_axes,
            by_process=by_process,
            spread_examples=is_spread,
            examples=microbatch_size,
        )

    def choose_memory_bytes(self, mesh: Mesh, workers: int) -> int | None:
        """`memory_bytes`, or else a worker's share of a device of this mesh; None for a CPU."""
        if self.memory_bytes is not None:
            if not is_count(self.memory_bytes):
                raise Refused(
                    f"memory_bytes={self.memory_bytes!r}: expected a positive integer; write for example "
                    "memory_bytes=8 * 2**30"
                )
            return int(self.memory_bytes)
        # Reproducible workers take turns, and their sizes must not depend on the layout.
        sharing = 1 if self.reproducible else workers // count_slices(mesh)
        return memory.measure_share(find_own_device(mesh), sharing)
