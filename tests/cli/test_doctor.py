"""`jaxdist doctor` connects to no other host unless it is asked to."""

import pytest

from jaxdist.cli import doctor, main
from jaxdist.data import preparing


@pytest.mark.parametrize(
    ("options", "answers", "words"),
    [
        ([], True, "not tried; --network connects to"),
        (["--network"], True, f"{doctor.HOST} answers"),
        (["--network"], False, f"{doctor.HOST} does not answer"),
    ],
)
def test_the_network_is_tried_only_on_request(capsys, monkeypatch, options, answers, words):
    asked = []
    monkeypatch.setattr(preparing, "reachable", lambda host, seconds: asked.append(host) or answers)
    assert main.main(["doctor", *options]) == 0
    assert asked == [doctor.HOST] * len(options)
    assert words in capsys.readouterr().out
