"""Leaves each case one form of the call, by turns, so that `.ci/run` takes no longer than with one."""

import zlib

import pytest


def mark_other_forms_slow(item):
    """Marks a case with a form of `support/call_forms.py`, unless it is that form's turn."""
    case = getattr(item, "callspec", None)
    if case is None or not hasattr(case.params.get("form"), "has_workers"):
        return
    mark = next(x for x in item.iter_markers("parametrize") if x.args[0] == "form")
    forms = mark.args[1]
    others = [part for part in case.id.split("-") if part not in mark.kwargs["ids"]]
    turn = zlib.crc32("-".join([item.originalname, *others]).encode())
    if case.params["form"] != forms[turn % len(forms)]:
        item.add_marker(pytest.mark.slow)
