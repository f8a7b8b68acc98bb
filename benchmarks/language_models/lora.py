"""Tokens per second and peak memory of LoRA on SmolLM2, compared with transformers and PEFT.

Both programs train LoRA of rank 8 on all dense layers of the blocks of SmolLM2-135M, in one process with all
cores. A step has 4 rows of 256 tokens, with AdamW in float32. The benchmark fails unless both reach the same
loss. Accelerators are not measured.
"""

import numpy as np

from benchmarks.harness import alternating, environments
from benchmarks.language_models.language_model import time_in_turns
from benchmarks.programs.workloads import LLAMA_FOLDER, LLAMA_TOKENS, WORKLOADS
from benchmarks.speed.frameworks import AGAIN, REFERENCE, Row, rate

NAME = "lora"
ROWS = (
    Row("jaxdist", REFERENCE, "", "lora_by_jaxdist", "step", (NAME,)),
    Row("again", AGAIN, "", "lora_by_jaxdist", "step", (NAME,)),
    Row("transformers with PEFT", "peft", "peft", "lora_by_peft", "fused", (NAME,)),
)


def measure(*, model: str = "HuggingFaceTB/SmolLM2-135M", rounds: int = 5) -> str:
    """Trains the same adapter on the same batches with both libraries.

    Args:
      model: a name on Hugging Face or a folder, with at least the vocabulary of SmolLM2
      rounds: how often each program is timed

    Raises:
      Refused: a program did not start, or the programs reach different losses.
    """
    seconds, peaks = time_in_turns(ROWS, NAME, variables={LLAMA_FOLDER: model}, rounds=rounds)
    speed = rate(NAME, seconds["jaxdist"]) * WORKLOADS[NAME].batch * LLAMA_TOKENS
    noise = alternating.noise([np.median(seconds["jaxdist"] / seconds.pop("again"))])
    lines = ["| | tokens per second | peak memory of a process |", "|---|---|---|"]
    for title, times in seconds.items():
        figure = alternating.scaled(speed, seconds["jaxdist"] / times)
        lines.append(f"| {title} | {figure} | {peaks[title] / 1e9:.2f} GB |")
    versions = ", ".join(environments.PACKAGES["peft"])
    return "\n".join([*lines, "", f"{noise} Versions: {versions}."])
