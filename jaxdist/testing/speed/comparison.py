"""Compiles the same training in several ways, times these in turns, and checks that their losses agree."""

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jaxdist import worker
from jaxdist.execution.execute import execute
from jaxdist.models import gpt_sharding
from jaxdist.testing.speed.baselines import BASELINES, PERIOD, Baseline, State
from jaxdist.testing.speed.workloads import Workload
from jaxdist.type_aliases import PyTree
from jaxdist.utils.timing import time_in_turns

# Programs round differently. Their losses may differ by a share of what they have learned, and a bit more.
RELATIVE_TOLERANCE = 0.05
ABSOLUTE_TOLERANCE = 0.005


@dataclass
class Program:
    """A compiled training. `step(state, batch)` returns the next state and the loss."""

    step: Callable[[Any, PyTree], tuple[Any, jax.Array]]
    state: Any
    batches: list[PyTree]
    compile_seconds: float
    memory_bytes: int | None
    losses: list[jax.Array] = field(default_factory=list)

    def run_period(self) -> None:
        """Takes a step for each batch, and waits for the devices."""
        for batch in self.batches:
            self.state, loss = self.step(self.state, batch)
            self.losses.append(loss)
        jax.block_until_ready((self.state, self.losses[-1]))


class Training(NamedTuple):
    """A workload, the name of an algorithm in `BASELINES`, and a mesh that may have the axis `fsdp`."""

    workload: Workload
    algorithm: str
    workers: int
    mesh: Mesh

    def compile_with_jaxdist(self, compiler_options: Mapping[str, Any] | None = None) -> Program:
        """The training as `trainer.step`."""
        trainer = execute(
            self._make_baseline().algorithm,
            lambda params, examples, key: (self.workload.loss_fn(params, examples), {}),
            workers=self.workers,
            mesh=self.mesh,
            sharding=gpt_sharding(fsdp=self._fsdp) if self._fsdp > 1 else None,
            compiler_options=compiler_options,
        )

        def step(state: Any, batch: PyTree) -> tuple[Any, jax.Array]:
            state, metrics = trainer.step(state, batch)
            return state, metrics["loss"]

        state = trainer.init(self.workload.params)
        batches = [*map(trainer.put_batch, self._make_batches())]
        return Program(step, state, batches, *_compile(trainer.compiled, state, batches[0]))

    def compile_baseline(self) -> Program:
        """The training in hand-written JAX, with XLA's default options."""
        baseline = self._make_baseline()
        replicated = NamedSharding(self.mesh, PartitionSpec())
        shardings = self._shard_state(jax.eval_shape(baseline.init, self.workload.params))
        init = jax.jit(baseline.init, out_shardings=shardings)

        @partial(jax.jit, donate_argnums=0, out_shardings=(shardings, replicated))
        def step(state: State, batch: PyTree) -> tuple[State, jax.Array]:
            # A model needs the mesh to keep its activations split by examples under FSDP.
            with jax.sharding.use_abstract_mesh(self.mesh.abstract_mesh):
                return baseline.step(state, batch)

        state = init(_put(self.workload.params, replicated))
        by_examples = NamedSharding(self.mesh, PartitionSpec(*self.mesh.axis_names))
        batches = [_put(batch, by_examples) for batch in self._make_batches()]
        return Program(step, state, batches, *_compile(step, state, batches[0]))

    def measure_rates(self, programs: Mapping[str, Program], rounds: int) -> dict[str, np.ndarray]:
        """The tokens or images per second of each program in each round, on all devices together.

        Raises:
          ArithmeticError: the losses of the first two periods differ from those of the first program.
        """
        seconds = time_in_turns({name: x.run_period for name, x in programs.items()}, rounds)
        _check_losses({name: np.array(x.losses[: 2 * PERIOD]) for name, x in programs.items()})
        examples = PERIOD * self.workers * self._fsdp * self.workload.batch_size
        return {name: examples * self.workload.units_per_example / x for name, x in seconds.items()}

    @property
    def _fsdp(self) -> int:
        return self.mesh.shape.get("fsdp", 1)

    def _make_baseline(self) -> Baseline:
        return BASELINES[self.algorithm](self.workload.loss_fn, self.workers)

    def _make_batches(self) -> list[PyTree]:
        shape = (PERIOD, self.workers, self._fsdp * self.workload.batch_size)
        examples = self.workload.make_examples(shape)
        return [jax.tree.map(lambda x, step=step: x[step], examples) for step in range(PERIOD)]

    def _shard_state(self, state: State) -> State:
        choose_spec = gpt_sharding(fsdp=self._fsdp)
        shared = jax.tree.map_with_path(
            lambda path, x: choose_spec(jax.tree_util.keystr(path), x.shape), state.shared
        )
        specs = State(shared, local=PartitionSpec(worker.AXIS), step=PartitionSpec())
        return jax.tree.map(lambda spec: NamedSharding(self.mesh, spec), specs)


def _put(tree: PyTree, sharding: NamedSharding) -> PyTree:
    return jax.tree.map(
        lambda x: jax.make_array_from_callback(x.shape, sharding, x.__getitem__), tree
    )


def _compile(step: Any, state: Any, batch: PyTree) -> tuple[float, int | None]:
    """The seconds to trace and compile a step, and its bytes on one device if the compiler tells them."""
    began = time.perf_counter()
    compiled = step.lower(state, batch).compile()
    seconds = time.perf_counter() - began

    memory = compiled.memory_analysis()
    if memory is None:
        return seconds, None
    new_outputs = memory.output_size_in_bytes - memory.alias_size_in_bytes
    return seconds, memory.argument_size_in_bytes + memory.temp_size_in_bytes + new_outputs


def _check_losses(losses: Mapping[str, np.ndarray]) -> None:
    (first_name, expected), *others = losses.items()
    tolerance = RELATIVE_TOLERANCE * np.ptp(expected) + ABSOLUTE_TOLERANCE
    for name, values in others:
        errors = np.abs(values - expected)
        if not errors.max() <= tolerance:  # NaN fails too.
            step = errors.argmax()
            raise ArithmeticError(
                f"the loss of step {step + 1} is {expected[step]:.3f} with {first_name}, but "
                f"{values[step]:.3f} with {name}"
            )
