"""Chooses the test rows of a table that comes without any."""

from collections.abc import Sequence

import numpy as np

from jaxdist.data import split
from jaxdist.data.readers.cells import Cells
from jaxdist.errors import Refused
from jaxdist.tasks import copies
from jaxdist.tasks.tables.concealment import FEWEST
from jaxdist.tasks.tables.identifiers import Identifier
from jaxdist.utils.data_choices import keep_held_out

# One row in ONE_IN is held out for testing, but at most about MOST rows per worker.
ONE_IN = 5
MOST = 10_000
FEW_COMBINATIONS = 100
RARE_TEXT = -2


def hold_out_rows(
    inputs: Sequence[Cells],
    strata: np.ndarray,
    branches: Cells | None,
    *,
    seed: int,
    identifiers: Sequence[Identifier] = (),
) -> np.ndarray:
    """Marks a fifth of each worker's rows, or about 10,000. Rows with equal inputs are on one side.

    The label is not compared, because inputs that were learned only with other labels are no fair test.

    Args:
      inputs: the columns besides the label.
      strata: int [rows]. Each stratum is split in the same proportion, and -1 leaves a row out.
      branches: the name of each row's worker, if the workers have names.
      seed: the seed of the split.
      identifiers: in the order of their ranks. Rows that share one are on one side.

    Raises:
      Refused: two identifiers of equal rank together link too many rows.
    """
    known = np.flatnonzero(strata >= 0)
    classes = strata[known].astype(np.int64)
    owners = np.zeros_like(known) if branches is None else branches.values[known].astype(np.int64)
    sizes = np.bincount(owners)

    def choose(rows: np.ndarray) -> np.ndarray:
        is_chosen = np.zeros(len(rows), bool)
        row_owners = owners[rows]
        for owner in np.flatnonzero(np.bincount(row_owners) > 1):
            is_own = row_owners == owner
            one_in = max(ONE_IN, int(sizes[owner]) // MOST)
            is_chosen[is_own] = split.held_out(classes[rows[is_own]], one_in=one_in, seed=seed)
        return is_chosen

    is_test = np.zeros(len(strata), bool)
    persons = _find_persons(identifiers, known)
    if persons is not None:
        is_test[known] = copies.hold_out_with_copies(persons, classes * len(sizes) + owners, choose)
    elif _has_few_combinations(inputs, known):
        is_test[known] = choose(np.arange(len(known)))
    else:
        originals = copies.find_equal_rows((_select_seen(x, known) for x in inputs), len(known))
        is_test[known] = copies.hold_out_with_copies(
            originals, classes * len(sizes) + owners, choose
        )
    return keep_held_out("held-out rows", int(seed), is_test)


def _find_persons(identifiers: Sequence[Identifier], rows: np.ndarray) -> np.ndarray | None:
    """For each row the first one to which shared identifiers lead; None if no identifier repeats."""
    own = np.arange(len(rows))
    persons = None
    leader = None
    for identifier in identifiers:
        cells = identifier.cells
        _, firsts, groups = np.unique(cells.values[rows], return_index=True, return_inverse=True)
        same = np.where(cells.missing()[rows], own, firsts[groups])
        if (same == own).all():
            continue
        if persons is None or leader is None:
            persons = same
            leader = identifier
            continue

        # Doctors who share their patients would link all rows, and leave none to test on.
        joined = _join_groups(persons, same)
        if np.bincount(joined).max() <= max(len(rows) / ONE_IN, np.bincount(persons).max()):
            persons = joined
        elif identifier.rank == leader.rank > 0:
            raise Refused(
                f"the test rows cannot be new in both {leader.name} and {identifier.name}, and a model may "
                "learn either by heart; remove the one from the table whose values may be known, or give "
                "the test rows with test="
            )
    return persons


def _join_groups(first: np.ndarray, second: np.ndarray) -> np.ndarray:
    """The connected components of two groupings, each of which gives the first row of a row's group."""
    from scipy import sparse

    links = sparse.coo_array((np.ones(len(first), bool), (first, second)), shape=2 * first.shape)
    _, components = sparse.csgraph.connected_components(links, directed=False)
    _, firsts, groups = np.unique(components[first], return_index=True, return_inverse=True)
    return firsts[groups]


def _select_seen(cells: Cells, rows: np.ndarray) -> np.ndarray:
    """The values as the model sees them, to which all texts that are too rare for a category are equal."""
    values = cells.values[rows]
    if cells.kind != "text":
        return values
    is_rare = np.bincount(values + 1)[values + 1] < FEWEST
    return np.where(is_rare & (values >= 0), RARE_TEXT, values)


def _has_few_combinations(inputs: Sequence[Cells], rows: np.ndarray) -> bool:
    """Whether different cases must have equal inputs, as with only a sex and a blood group.

    Such rows are no copies, and holding out all of a kind would keep the model from learning it.
    """
    most = min(FEW_COMBINATIONS, len(rows) // 2)
    combinations = 1
    for cells in inputs:
        combinations *= len(np.unique(_select_seen(cells, rows)))
        if combinations > most:
            return False
    return True
