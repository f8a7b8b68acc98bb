"""The tests of algorithms choose 16-bit weights on purpose, so their trainers keep no master weights."""

import pytest

import jaxdist as jd


@pytest.fixture(autouse=True)
def without_master_weights(monkeypatch):
    monkeypatch.setitem(jd.execute.__kwdefaults__, "master_weights", False)
