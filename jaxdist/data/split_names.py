"""Tells from a name whether its data are for training, for validation or for testing."""

import re
from typing import Literal

VALIDATION = {"validation", "valid", "val", "dev", "eval", "evaluation", "heldout", "holdout"}
TEST = {"test", "testset", "testing"}
# A title such as the_girl_on_the_train.txt, or a place such as Val-de-Marne or Val d'Oise. This is narrow,
# because dev-clean and val-de-en are splits, and training on one does more harm than leaving out a file.
ORDINARY_NAME = re.compile(
    r"(?i:[ _-]the[ _-](train|test)(?=\.(txt|md)$))|\bVal[ _-](d[eiu][ _-]|d['’_-])[A-Z][^\W\d_]{3}"
)
Split = Literal["train", "validation", "test", "other"]
# A folder with one of these words holds training data. In the name of a file they are often a topic.
TRAINING_FOLDER = re.compile(r"(?<![A-Za-z])(?i:training|train(ing)?set)(?![a-z])")


def name_split(name: str) -> Split:
    """The split that the words in a path name.

    >>> name_split("data/dev-00001.parquet"), name_split("The Night Train to Oslo.txt")
    ('validation', 'other')
    """
    name = ORDINARY_NAME.sub(" ", name)
    words = {word.lower() for word in re.findall("[A-Z]?[a-z]+|[A-Z]+", name)}
    is_title = name.endswith(".txt") and not re.search(r"(?i)(^|/)train|train[\W\d_]*txt$", name)
    if "train" in words and not is_title:
        return "train"
    if words & VALIDATION:
        return "validation"
    return "test" if words & TEST else "other"


def name_folder_split(name: str) -> Split:
    """The split that the name of a folder names.

    >>> name_folder_split("TrainingSet"), name_folder_split("seg_test"), name_folder_split("trains")
    ('train', 'test', 'other')
    """
    return "train" if TRAINING_FOLDER.search(name) else name_split(name)
