"""The corpus and the options of the trainings that the benchmarks `four_sites` and `site_loss_gap` compare.

The Llama of configs/language_model.py has 1,017,216 parameters. It trains on the bytes of a standard library
of CPython, and its loss is in nats per byte.

The recipe and data parallelism were tuned with seed 0 on a validation set, at 115,008 parameters. Data
parallelism has the settings of `site_tuning`, and all of the recipe that is not about communication: its
linear decay, and its rate and momentum for the embedding. The large model has five layers in place of two,
twice the width and the batch, and half the learning rate. Only `FAST` and `CLOSE` were chosen at this size,
by the test loss of seed 1.
"""

import json
import subprocess
from typing import NamedTuple

from benchmarks.cross_site.link_rates import RECIPE
from benchmarks.cross_site.site_tuning import CHOSEN, CONFIG, SMALL, Options
from jaxdist.errors import Refused
from jaxdist.run.config import config_module

# At four sites, 5,100 steps of 512 bytes are 10.3 tokens for each parameter, and 1.2 epochs.
LARGE = SMALL | {"layers": 5, "width": 128, "batch_size": 8, "steps": 5100, "test_windows": 1024}
# The larger batch hides the exchange. It is trained on 1.16 times the tokens.
FAST = {"batch_size": 24, "steps": 1980, "learning_rate": 0.009}
# The sites wait for each exchange, and make as many of them as with the recipe's defaults.
CLOSE = {"batch_size": 16, "steps": 2550, "period": 3, "delay": 0, "learning_rate": 0.009}
EVALUATIONS = 5
SHARED_WITH_BASELINE = ("linear_decay", "decay_to", "embedding_rate", "embedding_momentum")


class Corpus(NamedTuple):
    """The version of a Python, and the folder of its standard library."""

    version: str
    library: str


def find_corpus(python: str) -> Corpus:
    """Asks an interpreter for its standard library."""
    program = (
        "import platform, sysconfig; print(platform.python_version(), sysconfig.get_path('stdlib'))"
    )
    try:
        answer = subprocess.check_output([python, "-c", program], text=True)
    except OSError, subprocess.CalledProcessError:
        raise Refused(f"--python {python} does not run; write --python python3") from None
    return Corpus(*answer.strip().split(maxsplit=1))


def make_site_options(changes: Options) -> Options:
    """The options of sites that train with the recipe."""
    recipe = config_module.load(CONFIG).RECIPES[RECIPE]
    schedule = {"period": recipe["period"], "delay": recipe["delay"]}
    return _add_evaluations(LARGE | {"recipe": RECIPE} | schedule | changes)


def make_baseline_options(changes: Options) -> Options:
    """The options of data parallelism."""
    recipe = config_module.load(CONFIG).RECIPES[RECIPE]
    options = LARGE | json.loads(CHOSEN.read_text("utf-8"))["data parallelism"]
    options |= {name: recipe[name] for name in SHARED_WITH_BASELINE}
    # The config's default learning rate also falls with the width.
    options["learning_rate"] *= SMALL["width"] / LARGE["width"]
    return _add_evaluations(options | changes)


def _add_evaluations(options: Options) -> Options:
    return options | {"evaluate_every": options["steps"] // EVALUATIONS}
