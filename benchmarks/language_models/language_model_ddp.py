"""The benchmark `language_model` with two processes, where transformers uses DDP."""

from benchmarks.language_models import language_model


def measure(*, models: tuple[str, ...] = (*language_model.MODELS,), rounds: int = 9) -> str:
    """Trains the same weights on the same batches with both libraries.

    Args:
      models: llama-256, llama-576, gpt-256, gpt-576, smollm2-4, smollm2
      rounds: how often each program is timed; a third as often for smollm2
    """
    return language_model.measure(models=models, processes=2, rounds=rounds)
