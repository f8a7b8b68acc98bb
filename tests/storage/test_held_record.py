"""The record that waited for an evaluation reaches metrics.jsonl once, wherever the run was killed."""

import pytest

from jaxdist.storage import held_record
from jaxdist.storage.metric_records import METRICS

FIRST = '{"step": 1, "loss": 0.5, "seconds": 1.0}\n'
SECOND = '{"step": 2, "loss": 0.5, "seconds": 2.0}\n'


@pytest.mark.parametrize("last_line", ["", SECOND[:15], SECOND], ids=["none", "cut", "whole"])
def test_the_restored_step_has_one_record(tmp_path, last_line):
    (tmp_path / METRICS).write_text(FIRST + last_line)
    held_record.store_held_record(tmp_path, 2, {"loss": 0.5, "seconds": 2.0})
    held_record.recover_held_record(tmp_path, 2)
    assert (tmp_path / METRICS).read_text() == FIRST + SECOND
    assert not (tmp_path / held_record.HELD).exists()


def test_the_record_of_another_step_is_dropped(tmp_path):
    held_record.store_held_record(tmp_path, 4, {"loss": 0.5, "seconds": 4.0})
    held_record.recover_held_record(tmp_path, 2)
    assert not list(tmp_path.iterdir())
