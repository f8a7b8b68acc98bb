"""Names the settings of a comparison by the values in which they differ, for a legend or a table."""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from jaxdist.errors import Refused
from jaxdist.run.reports.run_options import NEXT_OPTION, split_option
from jaxdist.run.reports.seeds import Group

NO_RENAMES: Mapping[str, str] = {}
FORMULA = re.compile(r"(\$[^$]+\$)")  # With `--math`, such a part of a name is not escaped.


class Names(NamedTuple):
    """The names of some groups.

    Attributes:
      title: the options whose values the names list; empty if the names are those of folders.
      values: for each group the parts of its name.
    """

    title: str
    values: list[tuple[str, ...]]

    @property
    def texts(self) -> list[str]:
        """The name of each group; no two are equal."""
        seen: Counter[str] = Counter()
        texts = []
        for text in map(", ".join, self.values):
            seen[text] += 1
            texts.append(f"{text} ({seen[text]})" if seen[text] > 1 else text)
        return texts


def short_names(groups: Sequence[Group], renames: Mapping[str, str] = NO_RENAMES) -> Names:
    """The names of groups without what all of them share.

    Args:
      groups: the result of `seeds.grouped`.
      renames: the text to show for a value, an option or a folder.

    Example:
      >>> folders = ["method=a,rate=0.1,workers=8", "method=b,rate=0.2,workers=8,period=4"]
      >>> names = short_names([Group(name, ()) for name in folders], {"b": "Ours"})
      >>> names.title, names.texts
      ('method, rate', ['a, 0.1', 'Ours, 0.2, period=4'])

      A folder that is named after a value is not repeated:

      >>> short_names([Group("a/method=a", ()), Group("new/method=b", ())]).texts
      ['a', 'new, b']
    """
    pairs = _list_differences(groups)
    keywords = [key for key, _ in pairs[0] if key and all(key in dict(each) for each in pairs)]
    words = {word: renames.get(word, word) for word in list_words(groups)}
    values = []
    for each in pairs:
        listed = [words[dict(each)[key]] for key in keywords]
        folders = [words[value] for key, value in each if value and not key]
        folders = [folder for folder in folders if folder not in listed]
        others = [f"{words[key]}={words[x]}" for key, x in each if key and key not in keywords]
        values.append((*folders, *listed, *others))
    title = (renames.get(key, re.sub("[_.]", " ", key)) for key in keywords)
    return Names(", ".join(title), values)


def list_words(groups: Sequence[Group]) -> list[str]:
    """The values, options and folders of which the short names consist."""
    pairs = _list_differences(groups)
    return [*dict.fromkeys(word for each in pairs for pair in each for word in pair if word)]


def read_renames(texts: Sequence[str], words: Sequence[str]) -> dict[str, str]:
    """Reads `--name OLD=NEW`, where OLD must be one of some words."""
    renames = {}
    for text in texts:
        old, _, new = text.partition("=")
        if old not in words or not new:
            raise Refused(
                f"--name {text}: expected OLD=NEW, with one of {', '.join(words)} as OLD; write --name "
                f"{words[-1]}=Ours"
            )
        renames[old] = new
    return renames


def split_name(name: str) -> list[str]:
    """Splits the name of a group into its folders and its `OPTION=VALUE` pairs."""
    return re.split(f"/|{NEXT_OPTION.pattern}", name)


def _list_differences(groups: Sequence[Group]) -> list[list[tuple[str, str]]]:
    """For each group, the options and values of its name that not all groups have."""
    parts = [split_name(group.name) for group in groups]
    shared = set.intersection(*map(set, parts))
    parts = [[part for part in each if part not in shared] or each[-1:] for each in parts]
    return [[split_option(part) for part in each] for each in parts]
