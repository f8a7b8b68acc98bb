"""The time of a step of DPO with LoRA on SmolLM2, compared with TRL on the same core.

Both libraries train an adapter of rank 8 on all dense layers, with AdamW in float32 and without activation
checkpointing. They take turns in one process, and get the same pairs. It needs Linux and the extra `interop`.
"""

import os
import statistics
import tempfile
import time
from collections.abc import Callable
from typing import Any

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PAIRS_PER_STEP = 1
ROUNDS = 3
# Each word is a token, and the end token follows each answer, so a row has 64 tokens and no padding.
PAIRS = [
    {"prompt": " so" * (24 + i), "chosen": " yes" * (39 - i), "rejected": " no" * (39 - i)}
    for i in range(4)
]


def prepare_jaxdist(pairs: list[dict[str, str]], folder: str) -> Callable[[int], float]:
    """Returns a function that trains on the batch of a number, and returns the loss."""
    import jax
    import numpy as np
    import optax

    import jaxdist as jd

    model, params, tokenizer, *_ = jd.models.load_pretrained(MODEL)
    task = jd.tasks.text(
        model=model,
        params=params,
        tokenizer=tokenizer,
        file=pairs,
        batch_size=PAIRS_PER_STEP,
        lora_rank=8,
        chat_template="concatenated",
        cache=folder,
    )
    trainer = jd.execute(jd.all_reduce(optax.adamw(1e-5)), task.loss_fn, frozen=task.frozen)
    state = trainer.init(task.init(jax.random.key(0)))

    def take_step(number: int) -> float:
        nonlocal state
        state, metrics = trainer.step(state, task.stream.batch(number))
        return float(np.asarray(metrics["loss"]))

    return take_step


def prepare_trl(pairs: list[dict[str, str]], folder: str) -> Callable[[int], float]:
    """The same with TRL."""
    import datasets
    import peft
    import torch
    import transformers
    import trl

    torch.set_num_threads(1)
    options: dict[str, Any] = {"use_cpu": True, "bf16": False, "gradient_checkpointing": False}
    trainer = trl.DPOTrainer(
        transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32),
        args=trl.DPOConfig(folder, report_to=[], **options),
        train_dataset=datasets.Dataset.from_list(pairs),
        peft_config=peft.LoraConfig(r=8, lora_alpha=16, target_modules="all-linear"),
    )
    model = trainer.model.train()
    optimizer = torch.optim.AdamW([x for x in model.parameters() if x.requires_grad], lr=1e-5)
    rows = list(trainer.train_dataset)

    def take_step(number: int) -> float:
        start = number * PAIRS_PER_STEP % len(rows)
        batch = trainer.data_collator(rows[start : start + PAIRS_PER_STEP])
        loss = trainer.compute_loss(model, batch)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        return loss.item()

    return take_step


def main() -> None:
    """Prints the mean CPU seconds of a step, without the first one."""
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})  # before a library counts the cores
    with tempfile.TemporaryDirectory() as folder:
        steps = {"jaxdist": prepare_jaxdist(PAIRS, folder), "TRL": prepare_trl(PAIRS, folder)}
        seconds: dict[str, list[float]] = {name: [] for name in steps}
        for number in range(1 + ROUNDS):
            for name, take_step in steps.items():
                began = time.process_time()
                take_step(number)
                seconds[name].append(time.process_time() - began)

    print("| | seconds | range |\n|---|--:|--:|")
    for name, (_, *times) in seconds.items():
        print(f"| {name} | {statistics.mean(times):.2f} | {min(times):.2f} to {max(times):.2f} |")


if __name__ == "__main__":
    main()
