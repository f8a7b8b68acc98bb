"""All in `interface.json` is still there: names, arguments in their order, defaults, commands and configs."""

import functools
import inspect
import json
import types
from typing import Any, NamedTuple

import pytest
from interface import STORED, interface, walk
from reference import api

import jaxdist as jd

RECORDED = json.loads(STORED.read_text("utf-8"))


@functools.cache
def offered() -> dict[str, Any]:
    return interface()


def missing(path: str, then: list[Any]) -> list[str]:
    """What a program would miss that used a name with the arguments that it had then."""
    *parents, name = path.split(".")[1:]
    parent = functools.reduce(lambda x, below: getattr(x, below, None), parents, jd)
    if not hasattr(parent, name) and name not in getattr(parent, "__dataclass_fields__", ()):
        return [f"{path} is gone"]
    value = getattr(parent, name, None)
    names = offered()["names"]
    now = names[path] if path in names else walk(path, value, {}).get(path, [])
    if then and isinstance(then[0], str):  # the keys of a dict
        return [f"{path}[{key!r}] is gone" for key in then if key not in now]
    return [f"{path}{x}" for x in changed(then, without_new_fields(value, then, now))]


def without_new_fields(function: Any, then: list[Any], now: list[Any]) -> list[Any]:
    """Cuts the fields off a default that is a NamedTuple, which it has got at its end since the release."""
    old_defaults = {name: default for name, _, default in then}
    arguments = []
    for name, kind, default in now:
        old = old_defaults.get(name)
        if old and default and isinstance(old[0], list) and isinstance(default[0], list):
            is_named = hasattr(inspect.signature(function).parameters[name].default, "_fields")
            default = [default[0][: len(old[0])]] if is_named else default
        arguments.append([name, kind, default])
    return arguments


def changed(then: list[Any], now: list[Any]) -> list[str]:
    """What a call with the arguments of then would find changed; an argument is name, kind and default."""
    known, has = {x[0] for x in then}, {x[0]: x for x in now}
    takes_all = any(kind == "VAR_KEYWORD" for _, kind, _ in now)
    wrong = [f"({name}=) is gone" for name in known - has.keys() if not takes_all]
    for name, _, default in then:
        if name in has and default not in (None, ["..."], has[name][2]):
            wrong.append(f"({name}={default[0]!r}) has the default {has[name][2]}")
    before, after = ([x[0] for x in y if x[1] == "POSITIONAL_OR_KEYWORD"] for y in (then, now))
    if after[: len(before)] != before:
        wrong.append(f": the order of arguments was {before} and is {after}")
    needed = [x[0] for x in now if x[0] not in known and x[2] is None and "VAR" not in x[1]]
    return wrong + [f" needs the new argument {name}" for name in needed]


def test_names_take_their_recorded_arguments():
    names = RECORDED["names"]
    assert len(names) > 350
    wrong = [complaint for path, then in names.items() for complaint in missing(path, then)]
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize("kind", ["commands", "configs"])
def test_commands_and_configs_have_their_recorded_options(kind):
    now = offered()[kind]
    lost = {x: {*then} - {*now.get(x, ())} for x, then in RECORDED[kind].items()}
    assert not any(lost.values()), lost
    assert lost.keys() <= now.keys()


A, B = ["a", "POSITIONAL_OR_KEYWORD", None], ["b", "POSITIONAL_OR_KEYWORD", [1]]


@pytest.mark.parametrize(
    ("then", "now", "complaint"),
    [
        ([A, B], [A], "(b=) is gone"),
        ([A, B], [A, [*B[:2], [2]]], "(b=1) has the default [2]"),
        ([A, B], [B, A], "the order"),
        ([A], [B, A], "the order"),
        ([B], [B, A], "needs the new argument a"),
    ],
)
def test_a_changed_argument_is_noticed(then, now, complaint):
    assert any(complaint in x for x in changed(then, now))
    assert not changed(then, then)


def test_only_a_named_tuple_may_grow_as_a_default():
    class Options(NamedTuple):
        old: int = 1
        new: int = 2

    then = [["a", "POSITIONAL_OR_KEYWORD", [[1]]]]
    for default, is_kept in [(Options(), True), (Options(old=0), False), ((1, 2), False)]:

        def function(a=default):
            pass

        now = without_new_fields(function, then, walk("f", function, {})["f"])
        assert bool(changed(then, now)) != is_kept


def test_the_arguments_of_a_classmethod_are_recorded():
    class Table:
        @classmethod
        def from_json(cls, text, *, strict=True):
            pass

    listed = walk("Table", Table, {})["Table.from_json"]
    assert listed == [["text", "POSITIONAL_OR_KEYWORD", None], ["strict", "KEYWORD_ONLY", [True]]]


def test_a_lost_name_is_noticed():
    assert missing("jd.no_such_name", []) == ["jd.no_such_name is gone"]
    assert missing("jd.worker.no_such_name", []) == ["jd.worker.no_such_name is gone"]


def test_every_module_that_users_reach_lists_its_public_names():
    modules = dict(api.public_modules("jd", jd))
    assert len(modules) > 40
    for path, module in modules.items():
        assert getattr(module, "__all__", None), f"{path} needs __all__"
        assert all(hasattr(module, name) for name in module.__all__)


def test_a_helper_is_not_recorded():
    module = types.ModuleType("jaxdist.example")
    module.listed = module.helper = lambda: None
    module.listed.__module__ = module.__name__
    module.__all__ = ["listed"]
    assert walk("jd.example", module, {}) == {"jd.example.listed": []}
