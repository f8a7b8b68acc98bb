"""The perplexity of a chat model after LoRA with and without DP-SGD.

    python -m benchmarks private_chats

The chats are made up from a few patterns, so they show what privacy costs on an easy task. It needs the
extras `pretrained` and `privacy`.
"""

import json
import random
import subprocess
import sys
import tempfile
from pathlib import Path

import tyro

from jaxdist.storage.metric_records import stream_metrics

CONFIG = Path(__file__).resolve().parents[2] / "configs" / "language_model.py"
WARDS = {
    "chest pain": "cardiology",
    "a rash": "dermatology",
    "a headache": "neurology",
    "a broken arm": "surgery",
    "a fever": "internal medicine",
    "a cough": "internal medicine",
}
TEST_CHATS = 64


def write_chats(file: Path, count: int, *, ages: range) -> Path:
    """Writes chats in which an assistant sends a patient to a ward."""
    generator = random.Random(0)
    lines = []
    for _ in range(count):
        symptom = generator.choice(list(WARDS))
        days = generator.randint(2, 9)
        turns = {
            "system": "Triage",
            "user": f"Age {generator.choice(ages)}, {symptom} for {days} days.",
            "assistant": f"Refer to {WARDS[symptom]} {'today' if days > 5 else 'this week'}.",
        }
        messages = [{"role": role, "content": text} for role, text in turns.items()]
        lines.append(json.dumps({"messages": messages}))
    file.write_text("\n".join(lines), "utf-8")
    return file


def run_command(*words: object) -> None:
    """Runs a command of jaxdist, whose output goes to stderr."""
    subprocess.run(
        [sys.executable, "-m", "jaxdist", *map(str, words)], check=True, stdout=sys.stderr
    )


def measure(
    *,
    model: str = "HuggingFaceTB/SmolLM2-135M-Instruct",
    epsilons: tuple[float, ...] = (3,),
    chats: int = 4000,
    batch_size: int = 32,
    steps: int = 30,
    folder: Path | None = None,
) -> str:
    """Measures the table.

    Args:
      model: a name on Hugging Face, or a folder
      epsilons: the rows besides that without privacy
      chats: the number of training chats
      batch_size: the chats of a step
      steps: the length of each training
      folder: keeps the runs and their exported adapters (default: a temporary one)
    """
    lines = ["| epsilon | test perplexity before | after |", "|---|--:|--:|"]
    with tempfile.TemporaryDirectory() as temporary:
        root = folder or Path(temporary)
        root.mkdir(parents=True, exist_ok=True)
        train = write_chats(root / "train.jsonl", chats, ages=range(20, 90, 2))
        test = write_chats(root / "test.jsonl", TEST_CHATS, ages=range(21, 90, 2))
        options = [
            "--model",
            model,
            "--file",
            train,
            "--held-out",
            test,
            "--test-windows",
            TEST_CHATS,
        ]
        options += ["--lora", 8, "--context", 40, "--workers", 1, "--learning-rate", 3e-3]
        options += ["--batch-size", batch_size, "--steps", steps]
        for epsilon in (*epsilons, None):
            name = f"{epsilon:g}" if epsilon else "no privacy"
            run = root / f"run {name}"
            privacy = ["--epsilon", epsilon, "--ledger", "none"] if epsilon else []
            run_command("train", CONFIG, *options, *privacy, "--workdir", run)
            run_command("export", run, "--adapter", "--to", root / f"adapter {name}")
            *_, last = stream_metrics(run)
            lines.append(
                f"| {name} | {last['test/perplexity_before']:.2f} | {last['test/perplexity']:.2f} |"
            )
    return "\n".join(lines)


if __name__ == "__main__":
    print(tyro.cli(measure))
