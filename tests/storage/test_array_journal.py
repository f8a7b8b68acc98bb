"""Growing arrays continue after their last intact piece."""

import numpy as np

from jaxdist.storage import array_cache
from jaxdist.storage.array_journal import ArrayJournal


def test_the_next_piece_replaces_a_damaged_one_and_all_after_it(tmp_path):
    with ArrayJournal(tmp_path, {"x": np.int8}, writes=True) as journal:
        assert not list(journal.recover())
        for number in range(3):
            journal.append({"x": np.full(2, number)}, number)
        journal.flush()
    content = (tmp_path / "x.npy").read_bytes()
    (tmp_path / "x.npy").write_bytes(content[:-3] + b"\x09" + content[-2:])

    for notes in ([0], [0, "new"]):
        with ArrayJournal(tmp_path, {"x": np.int8}, writes=True) as journal:
            assert list(journal.recover()) == notes
            journal.append({"x": np.full(2, 7)}, "new")
            journal.finish({})
    assert array_cache.read(tmp_path)["x"].tolist() == [0, 0, 7, 7, 7, 7]
