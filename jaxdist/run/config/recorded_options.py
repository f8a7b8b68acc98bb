"""Converts the options that releases up to 0.7.0 have recorded, for a config that has been updated since."""

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path, PurePath
from typing import Any, NamedTuple

from jaxdist.run.config import recipes
from jaxdist.run.config.repeated_flags import split_flags
from jaxdist.storage import paths
from jaxdist.utils.annotations import read_signature

# A recorded command line may have either name, whichever of them the config has.
RENAMED = {"job": "site", "jobs": "sites", "method": "algorithm"}
# These configs had their algorithm in their name.
MERGED_CONFIG = re.compile(
    r"(?:credit|gpt|medicine|recommend|signals|vision)_(all_reduce|compressed|diloco|fed\w+|gossip)"
)
REMOVED_RECIPE = "pre_training"


class Options(NamedTuple):
    """The options of a run: their values, and the command line that gave them."""

    keywords: Mapping[str, Any]
    words: Sequence[str] = ()


def convert(options: Options, function: Callable[..., Any], record: Mapping[str, Any]) -> Options:
    """The options as today's function of the config takes them; `record` is that of their run.

    >>> def experiment(*, algorithm: str, site: int, jobs: int): ...
    >>> convert(Options({"job": 1, "jobs": 2}, ["--job=1", "--sites", "2"]), experiment,
    ...         {"config": "configs/gpt_gossip.py"})
    Options(keywords={'algorithm': 'gossip', 'site': 1, 'jobs': 2}, words=['--site=1', '--jobs', '2'])
    """
    parameters = read_signature(function).parameters
    keywords, words = _rename(options, parameters)

    config_name = PurePath(record.get("config", "")).stem
    merged = MERGED_CONFIG.fullmatch(config_name)
    if merged and "algorithm" in parameters:
        keywords = {"algorithm": merged[1].replace("fedavg", "federated")} | dict(keywords)

    is_regression = "r2" in record.get("better", {}).get("test", ())
    if config_name == "table" and is_regression and "max_gradient_norm" in parameters:
        keywords = {"max_gradient_norm": 0.0} | dict(keywords)  # It used not to clip.

    has_recipe = REMOVED_RECIPE in getattr(function, recipes.ATTRIBUTE, [REMOVED_RECIPE])
    if keywords.get(recipes.OPTION) == REMOVED_RECIPE and not has_recipe:
        return _remove_recipe(Options(keywords, words))
    return Options(keywords, words)


def _rename(options: Options, parameters: Collection[str]) -> Options:
    names = {}
    for old, new in RENAMED.items():
        if old in options.keywords and new not in options.keywords:
            present = new if new in parameters and old not in parameters else old
            names |= {old: present, new: present}

    words = []
    for flag in split_flags(options.words):
        if flag.name in names:
            words.append(flag.words[0].replace(flag.name, names[flag.name], 1))
            words += flag.words[1:]
        else:
            words += flag.words
    return Options({names.get(name, name): x for name, x in options.keywords.items()}, words)


def _remove_recipe(options: Options) -> Options:
    """The record has all values of the recipe, except for its learning rate."""
    keywords = dict(options.keywords)
    del keywords[recipes.OPTION]
    if keywords.get("learning_rate") is None:
        keywords.pop("learning_rate", None)
    flags = [flag for flag in split_flags(options.words) if flag.name != recipes.OPTION]
    return Options(keywords, [word for flag in flags for word in flag.words])


def find_swept_run(folder: Path, name: str) -> str:
    """The name of a run in the folder of a sweep, which may have begun with the keyword `method`."""
    old_name = re.sub(r"(^|,)algorithm=", r"\1method=", name)
    return old_name if old_name != name and paths.exists(folder / old_name) else name
