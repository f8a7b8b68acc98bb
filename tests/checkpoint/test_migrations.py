"""A leaf that has changed in several formats is computed by their migrations, the oldest first."""

import operator

from jaxdist.checkpoint import migrations
from jaxdist.checkpoint.migrations import Migration


def test_migrations_of_two_formats_are_composed(monkeypatch):
    steps = {
        2: [Migration(r"local\.gap", ("local.high", "local.low"), operator.sub)],
        3: [Migration(r"local\.ratio", ("local.gap", "local.count"), operator.truediv)],
    }
    monkeypatch.setattr(migrations, "MIGRATIONS", steps)
    stored = {"local.count": 4, "local.high": 9, "local.low": 3}
    [origin] = migrations.trace_origins(
        [*stored], ["local.ratio"], stored_format=2, wanted_format=4
    )
    assert origin.compute(*map(stored.get, origin.sources)) == (9 - 3) / 4
