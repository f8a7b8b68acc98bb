"""Tokens per second and peak memory of LoRA on SmolLM2, compared with transformers and PEFT."""

from benchmarks.frameworks import AGAIN, REFERENCE, Row
from benchmarks.language_model import compared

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
    return compared(ROWS, NAME, model, rounds=rounds)
