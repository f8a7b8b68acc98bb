"""Finds the rows of a table that sum up others, as spreadsheets have them."""

import re

import numpy as np

from jaxdist.data.readers.cells import Cells, spelling
from jaxdist.data.readers.numerals import numeral
from jaxdist.data.readers.sheet import Sheet, without_rows

WORDS = (
    r"(?:grand |sub[- ]?|sous[- ]|sotto)?total[es]?|(?:gesamt|zwischen)?summe|(?:ins)?gesamt|sum|somme|suma"
    r"|(?:sub)?totaal|razem|итого|всего|合计|合計|小计|小計"
)
# The words that label a total: alone, or before or after the name of a group.
TOTAL = re.compile(
    rf"\s*(?:{WORDS}|.{{1,40}} totals?|(?:.{{1,40}} |gesamt)ergebnis)\s*:?\s*", re.IGNORECASE
)
BEFORE = re.compile(
    rf"\s*(?:{WORDS})[\s:(-]+(?:(?:for|of|de|für) )?(.{{1,40}}?)[\s:)]*", re.IGNORECASE
)
AFTER = re.compile(rf"\s*(.{{1,40}}?)[\s:(-]+(?:{WORDS})[\s:)]*", re.IGNORECASE)
ANY = re.compile(f"{WORDS}|ergebnis", re.IGNORECASE)
FEWEST = 4  # The fewest terms of a sum.
WINDOW = 256  # The number of rows in which the next total is searched first.
TOLERANCE = 2e-3  # The numbers of a report are rounded.


def without_totals(sheet: Sheet, label: str) -> Sheet:
    """Drops the total and subtotal rows of a table, and records their number in `left_out`.

    A brand or a film may be named like a total. So a row with such a name must also hold the sum of its
    group, name a group of its column ("Total Lyon"), have unusually many empty cells, or be the last row. A
    row with any other name counts as a total if its numbers are exactly the sums of the rows above it.

    Args:
      sheet: the table.
      label: a column in which "total" may be a class.
    """
    named = {
        name: [code for code, text in enumerate(cells.texts) if _is_named(text)]
        for name, cells in sheet.columns.items()
        if name != label and cells.kind == "text"
    }
    empty = np.sum([cells.missing() for cells in sheet.columns.values()], axis=0)
    is_sparse = empty > np.median(empty)
    columns = [ways for cells in sheet.columns.values() if (ways := _numbers(cells))]
    numbers = [x for ways in columns for x in ways]
    totals = np.zeros(sheet.rows, bool)
    for name, codes in named.items():
        if codes:
            totals |= _totals(sheet, sheet.columns[name], codes, numbers, is_sparse)
    totals |= _unnamed(columns, totals, is_sparse)
    if not totals.any() or totals.all():
        return sheet
    why = "a total" if totals.sum() == 1 else f"the first of {totals.sum():,} totals"
    left_out = {**sheet.left_out, sheet.place(int(totals.argmax())): why}
    return without_rows(sheet, totals)._replace(left_out=left_out)


def _totals(
    sheet: Sheet, cells: Cells, codes: list[int], numbers: list[np.ndarray], is_sparse: np.ndarray
) -> np.ndarray:
    """Returns a mask of the totals among the rows whose text in `cells` has one of the `codes`."""
    is_sum = _sums(numbers, np.isin(cells.values, codes))
    is_last = np.arange(sheet.rows) == sheet.rows - 1
    count, summed, sparse, alike = (
        np.bincount(cells.values[rows & ~cells.missing()], minlength=len(cells.texts))
        for rows in (True, is_sum, is_sparse, is_sum | is_sparse | is_last)
    )
    groups = {*map(spelling, cells.texts)}

    def is_total(code: int) -> bool:
        before = BEFORE.fullmatch(text := cells.texts[code])
        names_group = before and spelling(before[1]) in groups and count[code] in (1, sparse[code])
        looks_alike = alike[code] == count[code] and TOTAL.fullmatch(text)
        return bool(2 * summed[code] > count[code] or names_group or looks_alike)

    return np.isin(cells.values, [*filter(is_total, codes)])


def _unnamed(
    columns: list[list[np.ndarray]], named: np.ndarray, is_sparse: np.ndarray
) -> np.ndarray:
    """Which rows hold the exact sums of the rows since the last total, or of all rows above them.

    Args:
      columns: the numeric columns, each in all the ways in which it can be parsed.
      named: the totals that were recognized by their names.
      is_sparse: the rows that have more empty cells than most.
    """
    totals, start, size = named.copy(), 0, WINDOW
    # For each column and decimal mark: the sum, count and magnitude of the terms above `start`.
    above = [[np.zeros((3, 1)) for _ in ways] for ways in columns]

    def terms(values: np.ndarray, rows: slice) -> np.ndarray:
        return np.where(totals[rows], 0, [values[rows], values[rows] != 0, np.abs(values[rows])])

    def find_totals(rows: slice) -> np.ndarray:
        # For both kinds of sum: the columns in which a row holds it, and the most terms that it has.
        equal, most = np.zeros((2, 2, len(totals[rows])))
        for ways, sums in zip(columns, above, strict=True):
            pairs = zip(ways, sums, strict=True)
            counts = np.max([_count_terms(terms(x, rows), before) for x, before in pairs], axis=0)
            equal[counts > 1] += 1
            np.maximum(most, counts, out=most)
        filled = np.array([ways[0][rows] != 0 for ways in columns]).sum(axis=0)
        return _is_beyond_chance(equal, most, filled, is_sparse[rows])

    while columns and start < len(totals):
        if (hits := find_totals(slice(start, start + size))).any():
            end = start + int(hits.argmax())
            for ways, sums in zip(columns, above, strict=True):
                for values, before in zip(ways, sums, strict=True):
                    before += terms(values, slice(start, end)).sum(1, keepdims=True)
            totals[end], start, size = True, end + 1, WINDOW
        elif start + size >= len(totals):
            break
        else:
            size *= 16
    return totals


def _count_terms(terms: np.ndarray, before: np.ndarray) -> np.ndarray:
    """The number of terms that each row sums, since the last total and since the top; 0 if it is no sum."""
    block = np.cumsum(terms, axis=1) - terms
    total, count, magnitude = np.stack([block, block + before], axis=1)
    is_equal = (terms[1] > 0) & (np.abs(total - terms[0]) <= 1e-9 * terms[2])
    # Terms that cancel each other give a sum that any row may hold.
    count = np.where(2 * np.abs(total) > magnitude, count, np.minimum(count, 2))
    return np.where(is_equal, count, 0)


def _is_beyond_chance(
    equal: np.ndarray, most: np.ndarray, filled: np.ndarray, is_sparse: np.ndarray
) -> np.ndarray:
    """The fewer columns agree, the more rows must have been added to rule out a coincidence."""
    is_whole = (equal == filled) & (most * equal >= 3 * FEWEST)
    is_part = is_sparse & (2 * equal >= filled) & (most * equal >= 2 * FEWEST)
    return np.any((most > 2) & (is_whole | is_part), axis=0)


def _is_named(text: str) -> bool:
    return (
        len(text) < 80
        and bool(ANY.search(text))
        and any(x.fullmatch(text) for x in (TOTAL, BEFORE, AFTER))
    )


def _numbers(cells: Cells) -> list[np.ndarray]:
    """Parses the cells with a decimal point and with a decimal comma; 0 where a cell is not a number."""
    if cells.kind != "text":
        return [np.nan_to_num(cells.values, posinf=0, neginf=0)] if cells.kind == "number" else []
    if not any(map(numeral, cells.texts[:20])):
        return []
    read = [*map(numeral, cells.texts), None]
    point, comma = (np.array([(x and x[way]) or 0 for x in read], np.float64) for way in (0, 1))
    return [x[cells.values] for x in ([point] if np.array_equal(point, comma) else [point, comma])]


def _sums(columns: list[np.ndarray], named: np.ndarray) -> np.ndarray:
    """Which `named` rows hold the sum of all other rows, or of the adjacent block above or below."""
    rows, matches = np.flatnonzero(named), np.zeros(len(named), bool)
    edges = np.array([-1, *rows, len(named)])

    def blocks(values: np.ndarray) -> np.ndarray:
        """For each named row the sums of the rows above it, of those below it, and of all."""
        running = np.concatenate([[0], np.cumsum(np.where(named, 0, values))])
        sums = running[edges[1:]] - running[edges[:-1] + 1]
        return np.array([sums[:-1], sums[1:], np.full(len(rows), running[-1])])

    equal_columns = np.zeros((3, len(rows)), int)
    sure, every = np.zeros((3, len(rows)), bool), np.ones((3, len(rows)), bool)
    for values in columns:
        is_filled = values[rows] != 0
        equal = is_filled & np.isclose(values[rows], blocks(values), rtol=TOLERANCE, atol=0)
        # The sum of a few small numbers may stand in a cell by chance.
        sure[equal & (blocks(values != 0) >= FEWEST)] = True
        every[is_filled & ~equal] = False
        equal_columns[equal] += 1
    matches[rows] = np.any(sure | (every & (equal_columns > 1)), axis=0)
    return matches
