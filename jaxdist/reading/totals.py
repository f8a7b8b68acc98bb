"""Finds the rows of a table that sum up others, as spreadsheets have them."""

import re

import numpy as np

from jaxdist.reading.cells import Cells, spelling
from jaxdist.reading.numerals import numeral
from jaxdist.reading.sheet import Sheet, without_rows

WORDS = (
    r"(?:grand |sub[- ]?|sous[- ]|sotto)?total[es]?|(?:gesamt|zwischen)?summe|(?:ins)?gesamt|sum|somme|suma"
    r"|(?:sub)?totaal|razem|итого|всего|合计|合計|小计|小計"
)
# What spreadsheets and people write beside a sum: a word alone or after the name of a group, or before it.
TOTAL = re.compile(
    rf"\s*(?:{WORDS}|.{{1,40}} totals?|(?:.{{1,40}} |gesamt)ergebnis)\s*:?\s*", re.IGNORECASE
)
BEFORE = re.compile(
    rf"\s*(?:{WORDS})[\s:(-]+(?:(?:for|of|de|für) )?(.{{1,40}}?)[\s:)]*", re.IGNORECASE
)
AFTER = re.compile(rf"\s*(.{{1,40}}?)[\s:(-]+(?:{WORDS})[\s:)]*", re.IGNORECASE)
ANY = re.compile(f"{WORDS}|ergebnis", re.IGNORECASE)
TOLERANCE = 2e-3  # the numbers of a report are rounded


def without_totals(sheet: Sheet, label: str) -> Sheet:
    """The table without rows that sum up others; `left_out` says how many.

    A brand or a film may be named like a total. So a total also holds the sum of the rows of its group, or
    names a group of the table ("Total Lyon"), or has empty cells where other rows have none, or is the last.

    Args:
      sheet: the table.
      label: a column in which "total" may be a class.
    """
    named = {
        name: [code for code, text in enumerate(cells.texts) if _is_named(text)]
        for name, cells in sheet.columns.items()
        if name != label and cells.kind == "text"
    }
    if not any(named.values()):
        return sheet
    empty = np.sum([cells.missing() for cells in sheet.columns.values()], axis=0)
    is_sparse = empty > np.median(empty)
    is_last = np.arange(sheet.rows) == sheet.rows - 1
    groups = {spelling(x) for name in named for x in sheet.columns[name].texts if len(x) <= 40}
    numbers = [x for cells in sheet.columns.values() for x in _numbers(cells)]
    totals = np.zeros(sheet.rows, bool)
    for name, codes in named.items():
        cells = sheet.columns[name]
        is_sum = _sums(numbers, np.isin(cells.values, codes)) if codes else totals
        counts = np.bincount(cells.values[cells.values >= 0], minlength=len(cells.texts))

        def in_all(
            rows: np.ndarray, cells: Cells = cells, counts: np.ndarray = counts
        ) -> np.ndarray:
            """For each text whether all of its rows are among these."""
            return (
                np.bincount(cells.values[rows & (cells.values >= 0)], minlength=len(counts))
                == counts
            )

        summed, alike, sparse = (
            in_all(is_sum),
            in_all(is_sum | is_sparse | is_last),
            in_all(is_sparse),
        )
        matches = []
        for code in codes:
            before = BEFORE.fullmatch(text := cells.texts[code])
            of_group = (
                before and spelling(before[1]) in groups and (counts[code] == 1 or sparse[code])
            )
            if summed[code] or of_group or (alike[code] and TOTAL.fullmatch(text)):
                matches.append(code)
        totals |= np.isin(cells.values, matches)
    if not totals.any() or totals.all():
        return sheet
    why = "a total" if totals.sum() == 1 else f"the first of {totals.sum():,} totals"
    left_out = {**sheet.left_out, sheet.place(int(totals.argmax())): why}
    return without_rows(sheet, totals)._replace(left_out=left_out)


def _is_named(text: str) -> bool:
    return (
        len(text) < 80
        and bool(ANY.search(text))
        and any(x.fullmatch(text) for x in (TOTAL, BEFORE, AFTER))
    )


def _numbers(cells: Cells) -> list[np.ndarray]:
    """The cells as numbers, with a point and with a comma before decimals; 0 where one is none."""
    if cells.kind != "text":
        return [np.nan_to_num(cells.values, posinf=0, neginf=0)] if cells.kind == "number" else []
    if not any(map(numeral, cells.texts[:20])):
        return []
    read = [*map(numeral, cells.texts), None]
    return [
        np.array([(x and x[way]) or 0 for x in read], np.float64)[cells.values] for way in (0, 1)
    ]


def _sums(columns: list[np.ndarray], named: np.ndarray) -> np.ndarray:
    """Which of the named rows hold the sum of the others: of all, or of those up to the nearest named one."""
    rows, matches = np.flatnonzero(named), np.zeros(len(named), bool)
    edges = np.array([-1, *rows, len(named)])
    sizes = np.diff(edges) - 1
    for sized, summed in (
        (sizes[:-1], lambda blocks: blocks[:-1]),
        (sizes[1:], lambda blocks: blocks[1:]),
        (sizes.sum(), lambda blocks: blocks.sum()),
    ):
        some, every = np.zeros(len(rows), bool), np.ones(len(rows), bool)
        for values in columns:
            running = np.concatenate([[0], np.cumsum(np.where(named, 0, values))])
            blocks = running[edges[1:]] - running[edges[:-1] + 1]
            equal = np.isclose(values[rows], summed(blocks), rtol=TOLERANCE, atol=0)
            some, every = some | (equal & (values[rows] != 0)), every & equal
        # One cell may equal that of a single row by chance.
        matches[rows] |= some & (every | (sized > 1))
    return matches
