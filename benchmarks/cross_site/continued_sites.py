"""Two sites continue the pre-training of DistilGPT-2 on German and on Python, compared with pooled training.

    python -m benchmarks continued_sites    # needs the extra `interop` and apt-get, and an hour of one core

Finished runs are kept in `runs/continued_sites`, so a stopped command continues where it was.

Each site is a `jaxdist train --recipe continued` of its own, which trains all weights and sends one bit for
each. One site has the German quotations of fortunes-de, and the other the source of CPython's standard
library. The second is killed with SIGKILL after half of the steps, and started again. None replays English.

Pooled training is one worker with twice the batch, of which each text is half. It has the best of three
learning rates on the validation texts. A site alone has that rate too, and so sees half of the tokens.

Every model is exported, and evaluated by transformers on 4,096 tokens of each held-out text, in nats per
token. The English text consists of quotations from the package fortunes.
"""

import contextlib
import platform
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.cross_site.four_texts import get_file, split_documents, unpack_packages
from benchmarks.cross_site.lora_sites import wait_for_all
from benchmarks.cross_site.site_tuning import CONFIG, Options, corpus
from benchmarks.harness.provenance import load_or_run
from jaxdist.run.config.recipes import format_flags
from jaxdist.storage.metric_records import read_metrics

Losses = dict[str, float]

TRAINED = ("German", "Python")
TESTED = (*TRAINED, "English")
ENGLISH_FILES = ("literature", "people", "politics", "science", "wisdom")
PASSAGE_QUOTATIONS = 30
TEST_ROWS = 64
BASE = "the base model"
POOLED = "pooled training"


def prepare(folder: Path) -> str:
    """Writes the texts unless the folder has them, and returns the versions of their packages."""
    versions_file = folder / "texts" / "versions"
    if versions_file.exists():
        return versions_file.read_text("utf-8")

    with tempfile.TemporaryDirectory() as temporary:
        versions = unpack_packages(Path(temporary), ("fortunes", "fortunes-de", "fortunes-min"))
        fortunes = Path(temporary, "usr/share/games/fortunes")
        english = "".join((fortunes / name).read_text("utf-8") for name in ENGLISH_FILES)
        documents = {
            "German": make_passages((fortunes / "de/zitate").read_text("utf-8")),
            "Python": [Path(file).read_text("utf-8") for file in corpus()["train"]],
            "English": make_passages(english),
        }
    versions_file.parent.mkdir(parents=True, exist_ok=True)
    for kind in TESTED:
        for split, text in split_documents(documents[kind]).items():
            Path(get_file(folder, kind, split)).write_text(text, "utf-8")
    versions_file.write_text(versions, "utf-8")
    return versions


def make_passages(fortunes: str) -> list[str]:
    r"""Turns quotations into prose, without the names and the layout, which both languages would share.

    >>> make_passages("Say\nless.\n\t\t-- Nobody\n%\nDo  more.\n%\n")
    ['Say less.\nDo more.\n']
    """
    quotations = (" ".join(entry.split("\t--")[0].split()) for entry in fortunes.split("\n%\n"))
    lines = [f"{quotation}\n" for quotation in dict.fromkeys(quotations) if quotation]
    starts = range(0, len(lines), PASSAGE_QUOTATIONS)
    return ["".join(lines[start : start + PASSAGE_QUOTATIONS]) for start in starts]


def evaluate(folder: Path, *, model: str, context: int) -> Losses:
    """The loss of a model in transformers on each held-out text, in rows that are spread over it."""
    import torch
    import transformers

    network = transformers.AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    tokenizer = transformers.AutoTokenizer.from_pretrained(model)
    texts = [(kind, "validation") for kind in TRAINED] + [(kind, "test") for kind in TESTED]
    losses = {}
    for kind, split in texts:
        text = Path(get_file(folder, kind, split)).read_text("utf-8")
        tokens = torch.tensor(tokenizer(text, verbose=False)["input_ids"])
        starts = np.linspace(0, len(tokens) - context, TEST_ROWS, dtype=int)
        rows = torch.stack([tokens[start : start + context] for start in starts])
        with torch.no_grad():
            parts = [network(batch, labels=batch).loss.item() for batch in rows.split(4)]
        losses[f"{kind} {split}"] = float(np.mean(parts))
    return losses


def _make_command(*words: object) -> list[str]:
    return [sys.executable, "-m", "jaxdist", *map(str, words)]


def _make_training(folder: Path, kinds: Sequence[str], options: Options, run: Path) -> list[str]:
    """The command that trains on some texts. It evaluates next to nothing, because `evaluate` does that."""
    words = ["train", CONFIG, "--workdir", run, *format_flags(options).split()]
    words += ["--file", *(get_file(folder, kind, "train") for kind in kinds)]
    words += ["--held-out", get_file(folder, kinds[0], "validation"), "--test-windows", 2]
    return _make_command(*words, "--evaluate-every", options["steps"])


def _evaluate_run(folder: Path, run: Path, context: int) -> Losses:
    exported = run.with_name("exported")
    subprocess.run(_make_command("export", run, "--to", exported), stdout=sys.stderr, check=True)
    return evaluate(folder, model=str(exported), context=context)


def train_one_worker(folder: Path, *, kinds: Sequence[str], **options: Any) -> Losses:
    """The losses of one worker, whose batch has `batch_size` rows for each of its texts."""
    options |= {"batch_size": options["batch_size"] * len(kinds), "save_every": options["steps"]}
    with tempfile.TemporaryDirectory(dir=folder) as temporary:
        run = Path(temporary, "run")
        command = _make_training(folder, kinds, options | {"workers": 1}, run)
        subprocess.run([*command, "--weights", *["1"] * len(kinds)], stdout=sys.stderr, check=True)
        return _evaluate_run(folder, run, options["context"])


def train_sites(folder: Path, **options: Any) -> Losses:
    """The losses of the sites' model, and the `message_bytes` that the first site has written."""
    half = options["steps"] // 2
    options |= {"recipe": "continued", "sites": 2, "workers": 2, "save_every": half}
    with contextlib.ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=folder)))

        def start(site: int) -> subprocess.Popen[bytes]:
            command = _make_training(folder, [TRAINED[site]], options, root / str(site))
            command += ["--site", str(site), "--folder", str(root / "shared")]
            process = stack.enter_context(subprocess.Popen(command, stdout=sys.stderr))
            stack.callback(process.kill)
            return process

        sites = [start(0), start(1)]
        wait_for_all(sites, until=lambda: _count_steps(root / "1") > 1.1 * half)
        sites[1].kill()
        sites[1].wait()
        sites[1] = start(1)
        wait_for_all(sites)

        written = sum(record.get("outer_bytes_written", 0) for record in read_metrics(root / "0"))
        return _evaluate_run(folder, root / "0", options["context"]) | {"message_bytes": written}


def _count_steps(run: Path) -> int:
    return len(read_metrics(run)) if (run / "metrics.jsonl").exists() else 0


def format_losses(rows: dict[str, Losses]) -> str:
    """The table of the test losses, and of the gains as shares of those of pooled training."""
    shares = [f"share of the pooled gain, {kind}" for kind in TRAINED]
    lines = [f"| test loss | {' | '.join([*TESTED, *shares])} |", "|---|" + "--:|" * 5]
    for name, losses in rows.items():
        cells = [f"{losses[f'{kind} test']:.3f}" for kind in TESTED]
        for text in (f"{kind} test" for kind in TRAINED):
            before = rows[BASE][text]
            cells.append(f"{100 * (before - losses[text]) / (before - rows[POOLED][text]):z.1f} %")
        lines.append(f"| {name} | {' | '.join(cells)} |")
    return "\n".join(lines)


def measure(
    *,
    model: str = "distilbert/distilgpt2",
    steps: int = 300,
    context: int = 64,
    batch_size: int = 2,
    seed: int = 0,
    pooled_rates: tuple[float, ...] = (3e-4, 6e-4, 1.5e-4),
    site_options: tuple[str, ...] = (),
    folder: Path = Path("runs/continued_sites"),
) -> str:
    """Trains the sites with their recipe, and tunes pooled training.

    Args:
      model: a name on Hugging Face, or a folder
      steps: the length of each training, a multiple of 30
      context: the tokens of a row
      batch_size: the rows of a site in a step
      seed: of the order of the data
      pooled_rates: the learning rates that pooled training tries
      site_options: changes to the recipe, such as delay=7
      folder: keeps the texts and the finished runs
    """

    def run_once(function: Callable[..., Losses], **options: Any) -> Losses:
        losses = load_or_run(folder / function.__name__, partial(function, folder), **options)
        print(losses, file=sys.stderr, flush=True)
        return losses

    versions = prepare(folder)
    size = {"model": model, "steps": steps, "context": context, "batch_size": batch_size}
    size["seed"] = seed
    changes = dict(option.split("=", 1) for option in site_options)
    base = run_once(evaluate, model=model, context=context)
    sites = run_once(train_sites, **size | changes)

    train = partial(run_once, train_one_worker, **size)
    pooled = {rate: train(kinds=TRAINED, learning_rate=rate) for rate in pooled_rates}
    validation = {
        rate: np.mean([losses[f"{kind} validation"] for kind in TRAINED])
        for rate, losses in sorted(pooled.items())
    }
    best = min(validation, key=lambda rate: validation[rate])

    rows = {BASE: base, POOLED: pooled[best], "two sites": sites}
    rows |= {f"alone on {kind}": train(kinds=[kind], learning_rate=best) for kind in TRAINED}
    tried = ", ".join(f"{loss:.3f} at {rate:g}" for rate, loss in validation.items())
    about = (
        f"Pooled training has the learning rate {best:g}; its validation losses are {tried}.\n"
        f"The messages of a site had {sites['message_bytes'] / 1e6:.0f} MB in all.\n"
        f"The texts are those of Python {platform.python_version()}, {versions}."
    )
    return f"{format_losses(rows)}\n\n{about}"
