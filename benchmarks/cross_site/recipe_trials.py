"""Compares the recipes for pre-training at sites in settings for which none of them was tuned.

    python -m benchmarks recipe_trials    # about an hour of one core; needs apt-get and the extra pretrained

All recipes were tuned on the bytes of Python source, with four sites and a tied embedding. Each setting here
changes one of these, and trains the small Llama of `site_tuning` in one launch, with new seeds.

- The subwords are 8,192 tokens of a byte-pair encoding, which is learned from the training files. The model
  has separate embeddings for its input and its output, so most rows of the first get no gradient in a period.
- The other text is a mix of German quotations, a dictionary and manual pages.
- Eight sites have the same batch each, and so twice the tokens.

Finished runs are kept in `runs/four_sites`, so a stopped command continues where it was.
"""

import dataclasses
import platform
import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import jaxdist as jd
from benchmarks.cross_site import four_texts
from benchmarks.cross_site.site_tuning import (
    CONFIG,
    FOLDER,
    SITES,
    SMALL,
    corpus,
    make_experiment,
    train_experiment,
)
from benchmarks.harness.provenance import load_or_run
from jaxdist.run.config import config_module
from jaxdist.utils.arguments import check_count

SUBWORDS, OTHER_TEXT, EIGHT_SITES = SETTINGS = ("subwords, untied", "other text", "eight sites")
VOCABULARY = 8192
RECIPES: dict[str, dict[str, Any]] = {
    "`one_bit`": {"recipe": "one_bit"},
    # On the validation set of the tuning, this outer rate was better than 1 and 2.
    "`one_bit` with error feedback": {"recipe": "one_bit", "compress": "sign", "outer_rate": 1.4},
}


def train(*, setting: str, texts: str, seed: int, **recipe: Any) -> float:
    """The test loss of a recipe in one setting, in nats per token. `texts` is the folder of `four_texts`."""
    files = corpus()
    if setting == OTHER_TEXT:
        kinds = four_texts.KINDS[1:]
        files = {
            split: tuple(four_texts.get_file(Path(texts), kind, split) for kind in kinds)
            for split in ("train", "test")
        }
    experiment = make_experiment(
        file=files["train"],
        held_out=files["test"],
        workers=2 * SITES if setting == EIGHT_SITES else SITES,
        seed=seed,
        **SMALL,
        **recipe,
    )
    if setting == SUBWORDS:
        experiment = dataclasses.replace(experiment, task=make_subword_task(files, seed))
    return train_experiment(experiment, experiment.steps)["losses"][-1]


def make_subword_task(files: Mapping[str, Sequence[str]], seed: int) -> jd.tasks.Task:
    """The task of the config, with a learned tokenizer and an untied embedding."""
    import tokenizers

    learner = tokenizers.ByteLevelBPETokenizer()
    learner.train(
        list(files["train"]), vocab_size=VOCABULARY, special_tokens=["<end>"], show_progress=False
    )
    model = config_module.load(CONFIG).make_llama(
        None, SMALL["width"], VOCABULARY, SMALL["context"]
    )
    return jd.tasks.text(
        SITES,
        model=model.clone(tied=False),
        tokenizer=tokenizers.Tokenizer.from_str(learner.to_str()),
        end_token=0,
        file=list(files["train"]),
        held_out=list(files["test"]),
        seed=seed,
        **{name: SMALL[name] for name in ("context", "batch_size", "test_windows")},
    )


def format_losses(losses: Sequence[float]) -> str:
    """The mean and the range of the losses of several seeds.

    >>> format_losses([1.0, 1.25, 1.5]), format_losses([1.0])
    ('1.250 (1.000–1.500)', '1.000')
    """
    if len(losses) == 1:
        return f"{losses[0]:.3f}"
    return f"{statistics.mean(losses):.3f} ({min(losses):.3f}–{max(losses):.3f})"


def measure(*, seeds: int = 3, folder: Path = FOLDER) -> str:
    """Trains each recipe in each setting.

    Args:
      seeds: their number; they begin at 1, because the tuning has used seed 0
      folder: keeps the texts and the finished runs
    """
    seeds = check_count("seeds", seeds)
    packages = four_texts.prepare(folder)
    rows = [f"| test loss | {' | '.join(SETTINGS)} |", "|---|---|---|---|"]
    for name, recipe in RECIPES.items():
        cells = []
        for setting in SETTINGS:
            options = {"setting": setting, "texts": str(folder), **recipe}
            losses = [load_or_run(folder, train, **options, seed=1 + i) for i in range(seeds)]
            cells.append(format_losses(losses))
        rows.append(f"| {name} | {' | '.join(cells)} |")
    about = f"The texts are those of Python {platform.python_version()}, {packages}."
    return "\n".join([*rows, "", about])
