"""Windows of bytes or tokens of a text: the Python language reference, or your own files."""

from typing import Any, NamedTuple

import numpy as np

from jaxdist.data.readers.file_search import list_names
from jaxdist.errors import Refused
from jaxdist.tasks.language_modeling import examples, sources, special_tokens, text_windows
from jaxdist.tasks.language_modeling.tokens import Documents
from jaxdist.type_aliases import StrPath
from jaxdist.utils.arguments import is_count
from jaxdist.utils.result_warnings import warn

__all__ = ["Text", "joined", "load"]


class Text(NamedTuple):
    """Windows of a text, split into training and test set; the arrays are read-only."""

    train: np.ndarray
    """uint8 [windows, context + 1], from the first nine tenths of the text; tokens are uint16 or uint32."""
    test: np.ndarray
    """The same from the last tenth."""


def load(
    file: sources.Given | None = None,
    *,
    context: int,
    paragraphs: bool = False,
    tokenizer: Any = None,
    encoding: str | None = None,
    cache: StrPath | None = None,
    column: str | None = None,
    skip_bad_records: int = 0,
) -> Text:
    """Cuts a text into windows of `context + 1` bytes or tokens, for the prediction of the next one.

    A window begins with the last byte of the one before, so that each byte is predicted once. What is left
    over at the end is dropped. The last tenth of the text is the test set, less the documents that are also
    in the training set. The windows are views of the text, which is in memory once.

    With a tokenizer the files may be larger than memory. They are tokenized once, into `cache`, and a process
    reads only the windows that it uses. Each document is followed by the token that ends a text, and windows
    run through all documents: none is padded.

    The default text is the Python language reference, which `help("for")` shows: the module
    `pydoc_data.topics` of CPython, in the order of its topics. Nothing is downloaded. Some topics contain
    others, so a paragraph that has come before is left out. Another version of Python has another text:
    results are comparable only between equal versions. Size: 477 kB in Python 3.14.8. License: that of Python
    (PSF-2.0).

    Args:
      file: a path, a pattern (`"novels/*.txt"`), a folder, several of these, or a sequence of dicts. Files
        may be plain text, JSON or Parquet, and may be compressed. None means the default text.
      context: the number of bytes or tokens that are predicted in each window.
      paragraphs: cut at blank lines too. A paragraph then begins after a line break and ends with one, and
        its last window is filled up with zeros, which `jd.data.mask_weights(windows[:, 1:] != 0)` leaves out.
        Not with a tokenizer.
      tokenizer: a `tokenizers.Tokenizer`, such as that of `jd.models.load_pretrained`. None means bytes.
      encoding: the encoding of the files, for example `"cp1252"`. None means that of their byte-order mark,
        or UTF-8. With a tokenizer, a file in another encoding raises an error.
      cache: the folder for the tokens, two or four bytes each. None means `~/.cache/jaxdist/tokens`.
      column: the field of the records that has the text. None means `text`.
      skip_bad_records: the most records that are skipped, with a warning, because they cannot be used.

    Returns:
      A `Text`.

    Raises:
      Refused: a file cannot be read, or the text is too short for a window in each set.

    Example:
      >>> text = load(context=128)
      >>> text.train.shape[1], bytes(text.train[0, :19])
      (129, b'The "assert" statem')
      >>> bool((text.train[1:, 0] == text.train[:-1, -1]).all())
      True
    """
    if not is_count(context):
        raise Refused(
            f"context={context!r}: expected a positive number of bytes; write context=128"
        )
    options = examples.Options(column, encoding, cache, skip_bad_records)
    whole = _documents(file, tokenizer, options, begins=False)
    train, test, _ = text_windows.split(
        whole, int(context), paragraphs=paragraphs, has_tokens=tokenizer is not None
    )
    starved = whole.files.find_starved(len(whole.tokens) * 9 // 10)
    if starved:
        warn(
            f"the last tenth of the text is held out, which is most or all of {list_names(starved, 5)}; "
            "name the longest file last, or use jd.tasks.text, which trains on every file",
            stacklevel=2,
        )
    return Text(train, test)


def joined(
    file: sources.Given | None,
    tokenizer: Any,
    *,
    encoding: str | None,
    cache: StrPath | None,
    begins: bool = False,
) -> np.ndarray:
    """All bytes or tokens of a text; see `load`. With `begins`, each document has its first special token."""
    return _documents(
        file, tokenizer, examples.Options(None, encoding, cache), begins=begins
    ).tokens


def _documents(
    file: sources.Given | None, tokenizer: Any, options: examples.Options, *, begins: bool
) -> Documents:
    source, special = None if file is None else sources.find(file), special_tokens.of(tokenizer)
    return text_windows.documents(
        source, options, tokenizer, special if begins else special._replace(first=())
    )
