"""A run cannot stop on a metric, or choose its best checkpoint by one, that it does not record."""

import pytest
from support.second_runs import make_experiment

import jaxdist as jd


@pytest.mark.parametrize(
    "field",
    [
        {"keep": jd.checkpoint.Keep(best="test/worst_error")},
        {"stop": jd.early_stopping("test/worst_error", patience=1)},
    ],
)
def test_a_metric_of_the_worst_worker_needs_the_workers_to_be_evaluated(field):
    make_experiment(**field)
    with pytest.raises(jd.Refused, match="write 'test/error', or evaluate_workers=True"):
        make_experiment(**field, evaluate_workers=False)
