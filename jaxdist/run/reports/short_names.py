"""Names the settings of a comparison by the values in which they differ, for a legend or a table."""

import re
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from jaxdist.errors import Refused
from jaxdist.run.reports.seeds import Group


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


def short_names(groups: Sequence[Group], renamed: Sequence[str] = ()) -> Names:
    """The names of groups without what all of them share.

    Args:
      groups: the result of `seeds.grouped`.
      renamed: strings OLD=NEW, each for a value, an option or a folder.

    Raises:
      Refused: no name has OLD.

    Example:
      >>> folders = ["method=a,rate=0.1,workers=8", "method=b,rate=0.2,workers=8,period=4"]
      >>> names = short_names([Group(name, ()) for name in folders], ["b=Ours"])
      >>> names.title, names.texts
      ('method, rate', ['a, 0.1', 'Ours, 0.2, period=4'])
    """
    parts = [re.split(r"/|,(?=\w+=)", group.name) for group in groups]
    shared = set.intersection(*map(set, parts))
    parts = [[part for part in each if part not in shared] or each[-1:] for each in parts]
    pairs = [[_pair(part) for part in each] for each in parts]
    keywords = [key for key, _ in pairs[0] if key and all(key in dict(each) for each in pairs)]
    words = {word: word for each in pairs for pair in each for word in pair if word}
    for text in renamed:
        old, _, new = text.partition("=")
        if old not in words or not new:
            raise Refused(
                f"--name {text}: expected OLD=NEW, with one of {', '.join(words)} as OLD; write --name "
                f"{[*words][-1]}=Ours"
            )
        words[old] = new
    values = []
    for each in pairs:
        folders = [words[value] for key, value in each if value and not key]
        listed = [words[dict(each)[key]] for key in keywords]
        others = [f"{words[key]}={words[x]}" for key, x in each if key and key not in keywords]
        values.append((*folders, *listed, *others))
    title = (key.replace("_", " ") if words[key] == key else words[key] for key in keywords)
    return Names(", ".join(title), values)


def _pair(part: str) -> tuple[str, str]:
    """An option and its value. The name of a folder has no option."""
    keyword, _, value = part.partition("=")
    return (keyword, value) if value and keyword.isidentifier() else ("", part)
