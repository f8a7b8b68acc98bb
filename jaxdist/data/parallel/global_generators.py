"""Seeds the global random generators for a user's function, which often draws from them in place of `rng`."""

import contextlib
import random
import sys
import threading
from collections.abc import Callable, Iterator, Sequence

import numpy as np

# The training and an evaluation load in different threads.
_lock = threading.RLock()


@contextlib.contextmanager
def keep_global_generators() -> Iterator[None]:
    """Restores the generators of Python, NumPy and PyTorch after a block."""
    torch = sys.modules.get("torch")
    with _lock, contextlib.ExitStack() as stack:
        stack.callback(random.setstate, random.getstate())
        stack.callback(np.random.mtrand.set_state, np.random.mtrand.get_state())
        if torch is not None:
            stack.callback(torch.default_generator.set_state, torch.default_generator.get_state())
        yield


def iterate_undisturbed[T](open_batches: Callable[[], Iterator[T]]) -> Iterator[T]:
    """Reads batches that draw from the user's generators, only while no other thread has seeded those."""
    with _lock:
        batches = open_batches()
    while True:
        with _lock:
            try:
                batch = next(batches)
            except StopIteration:
                return
        yield batch


def read_generator_states() -> tuple[object, ...]:
    """The states of the global generators of PyTorch, NumPy and `random`, to compare."""
    torch_state = sys.modules["torch"].get_rng_state().numpy().tobytes()
    numpy_state = [np.asarray(x).tobytes() for x in np.random.mtrand.get_state()]
    return random.getstate(), numpy_state, torch_state


def seed_global_generators(python_seed: int, numpy_seed: int, torch_seed: int) -> None:
    """Takes one seed for each library: all three use the Mersenne Twister, and would draw alike."""
    random.seed(python_seed)
    np.random.mtrand.seed(numpy_seed)
    torch = sys.modules.get("torch")
    if torch is not None:
        # `torch.manual_seed` also seeds every kind of accelerator, which is far slower.
        torch.default_generator.manual_seed(torch_seed)


def seed_example(seed: Sequence[int]) -> np.random.Generator:
    """Seeds the global generators for an example, and returns an independent generator of its own."""
    sequence = np.random.SeedSequence(seed)
    seed_global_generators(*sequence.spawn(1)[0].generate_state(3).tolist())
    return np.random.default_rng(sequence)
