"""A checkpoint at the length of a run ends it, unless its evaluation or a callback is still to come."""

import pytest

from jaxdist.storage import run_files
from jaxdist.storage.stored_run import StoredRun


@pytest.mark.parametrize(
    ("end", "is_last"), [(None, False), ([4, True], False), ([8, False], False), ([8, True], True)]
)
@pytest.mark.parametrize("mark", [run_files.INTERRUPTED_EVALUATION, run_files.INTERRUPTED_HOOK])
def test_only_the_record_of_that_step_confirms_an_interrupted_end(
    mark, end, is_last, tmp_path, monkeypatch
):
    monkeypatch.setattr(StoredRun, "read_extra", lambda self, step: {mark: True})
    assert StoredRun(tmp_path, {"steps": 8, run_files.END: end}).ends_at(8) == is_last
