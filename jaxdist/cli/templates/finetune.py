"""Fine-tunes a pretrained GPT-2 on your own text, with two workers.

    jaxdist train finetune.py --file novel.txt

At the end, compare `test/perplexity` with `test/perplexity_before`. `samples/` in the run's folder has a
generated text. `jd.models.save_pretrained("tuned", jd.load_model(FOLDER))` writes the model for transformers.
"""

import optax

import jaxdist as jd


def experiment(
    *,
    file: str = "",
    model: str = "distilbert/distilgpt2",
    lora: int = 0,
    context: int | None = None,
    workers: int = 2,
    learning_rate: float = 5e-5,
    period: int = 10,
    batch_size: int = 4,
    steps: int = 100,
    seed: int = 0,
) -> jd.Experiment:
    """Fine-tunes a language model with DiLoCo.

    Args:
      file: your text, such as novel.txt or "novels/*.txt"
      model: a name on Hugging Face, or a folder
      lora: the rank of the LoRA matrices; 0 trains all weights
      context: the tokens of a row (default: 128, or what chats need)
      workers: the number of workers
      learning_rate: the learning rate of the optimizer
      period: the local steps between two outer steps
      batch_size: examples per worker and step
      steps: the steps of the whole run
      seed: of the parameters and the order of the data
    """
    if not file:
        raise jd.Refused("pass the text to train on: --file novel.txt")
    pretrained = jd.models.load_pretrained(model, weights=jd.models.needs_weights())
    return jd.Experiment(
        algorithm=jd.diloco(
            optax.adamw(learning_rate),
            optax.sgd(0.7, momentum=0.5, nesterov=True),
            period=period,
        ),
        task=jd.tasks.text(
            workers,
            model=pretrained.model,
            params=pretrained.params,
            tokenizer=pretrained.tokenizer,
            file=file,
            context=context,
            default_context=128,
            lora_rank=lora,  # 8 trains only LoRA matrices of rank 8
            base_model=model,
            test_windows=32,
            batch_size=batch_size,
            seed=seed,
        ),
        steps=steps,
        workers=workers,
        seed=seed,
        execution=jd.Execution(spread_examples="auto"),
    )
