"""Where the time of a transformer's step goes on a CPU, by XLA's own profile.

Both libraries spend most of a step in matrix products, which leaves little to gain. jaxdist also copies
weights, activations and gradients into and out of the stacks of its scan over the layers. That is the price
of a compile time that does not grow with the depth.
"""

import os
import re
import tempfile
from pathlib import Path
from typing import Any

os.environ.setdefault("JAX_PLATFORMS", "cpu")

import jax
import numpy as np
import optax

import jaxdist as jd
from benchmarks.language_models.language_model import MODELS, NAME, draw_parameters, make_loss
from benchmarks.programs.workloads import LEARNING_RATE, LLAMA_TOKENS, WORKLOADS
from benchmarks.speed.frameworks import known

CALLS = 5
# The first pattern that the line of an instruction matches gives its kind.
KINDS = {
    "attention": r'op_name="[^"]*/attention\.',
    "products of dense layers and logits": r" dot\(|^ynn_fusion.*dot_general",
    "transposes for these products": r"jit\(product\)",
    "the scan's stacks, and other copies": r"^(\S*dynamic|wrapped_broadcast|copy\.)",
    "norms, activations, loss and AdamW": "",
}


def measure(*, models: tuple[str, ...] = ("llama-256", "llama-576", "gpt-576")) -> str:
    """The share of each kind of instruction in a step of the benchmark language_model.

    Args:
      models: llama-256, llama-576, gpt-256, gpt-576, smollm2-4, smollm2
    """
    known("--models", models, MODELS)
    profiles = [profile_step(MODELS[name]) for name in models]
    lines = [f"| share of a step (%) | {' | '.join(models)} |", "|---" + "|--:" * len(models) + "|"]
    for kind in KINDS:
        cells = [f"{100 * x[kind] / sum(x.values()):.0f}" for x in profiles]
        lines.append(f"| {kind} | {' | '.join(cells)} |")
    return "\n".join(lines)


def profile_step(model: Any) -> dict[str, float]:
    """The nanoseconds of some steps, by the kind of instruction."""
    trainer = jd.execute(jd.all_reduce(optax.adamw(LEARNING_RATE)), make_loss(model), workers=1)
    state = trainer.init(draw_parameters(model))
    shape = 1, WORKLOADS[NAME].batch, LLAMA_TOKENS
    tokens = trainer.put_batch(
        np.random.default_rng(0).integers(0, model.vocabulary, shape, np.int32)
    )
    state, _ = trainer.step(state, tokens)
    kinds = classify_instructions(trainer.compiled.lower(state, tokens).compile().as_text())
    state, _ = jax.block_until_ready(trainer.step(state, tokens))

    durations = dict.fromkeys(KINDS, 0.0)
    with tempfile.TemporaryDirectory() as folder:
        with jax.profiler.trace(folder):
            for _ in range(CALLS):
                state, _ = jax.block_until_ready(trainer.step(state, tokens))
        (file,) = Path(folder).rglob("*.xplane.pb")
        planes = jax.profiler.ProfileData.from_file(str(file)).planes
        for event in (x for plane in planes for line in plane.lines for x in line.events):
            if event.name in kinds:
                durations[kinds[event.name]] += event.duration_ns
    return durations


def classify_instructions(program: str) -> dict[str, str]:
    """The kind of each instruction by its name, without those that only contain others."""
    lines = re.findall(r"^\s*(?:ROOT )?%([\w.\-]+ = .*)$", program, re.MULTILINE)
    return {
        line.split()[0]: next(kind for kind, pattern in KINDS.items() if re.search(pattern, line))
        for line in lines
        if not re.search(r" (while|conditional|call)\(", line)
    }


if __name__ == "__main__":
    print(measure())
