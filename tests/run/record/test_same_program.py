"""What may change in a config without making its finished runs worthless."""

import pytest

from jaxdist.run.record import same_program

CONFIG = """
import optax
from mine import first
Name = Literal["sgd"]
METHODS = {"sgd": optax.sgd}
def experiment(*, method="sgd", rate=0.1):
    if method == "none":
        return None
    match method:
        case "sign":
            return optax.sign_sgd(rate)
    return METHODS[method](rate)
"""


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("optax.sgd}", 'optax.sgd, "adam": optax.adam}'),
        ("import optax", "import jax\nimport optax\nWIDE = [512]\ndef mine(rate): return WIDE"),
        ("import optax", "import optax  # rules"),
        ("import first", "import first, second"),
        ('["sgd"]', '["adam", "sgd"]'),
        ("rate=0.1", "rate=0.1, period=8"),
        ("    if method", "    if method == 'adam':\n        return 1\n    elif method"),
        ("    match", "    elif method in ('adam', 'lion'):\n        return 1\n    match"),
        ("        case", "        case 'adam':\n            return 1\n        case"),
        ("return None", "return 1 if method == 'adam' else None"),
    ],
)
def test_more_to_choose_from_changes_no_finished_run(old, new):
    assert same_program.extends(CONFIG, CONFIG.replace(old, new))
    assert not same_program.extends(CONFIG.replace(old, new), CONFIG) or "#" in new


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('"sgd": optax.sgd', '"sgd": optax.adam'),
        ('"sgd": optax.sgd', '"sgd": optax.sgd, "sgd": optax.adam'),
        ("def exp", "METHODS = {'sgd': optax.adam}\ndef exp"),
        ("def exp", "def optax(): pass\ndef exp"),
        ("def exp", "METHODS['sgd'] = optax.adam\ndef exp"),
        ("def exp", "METHODS.clear()\ndef exp"),
        ("rate=0.1", "rate=0.2"),
        ("import first", "import first, optax"),
        ('["sgd"]', '["adam"]'),
        ("rate=0.1", "rate=0.1, METHODS=None"),
        ("    match", "    if method == 'sgd':\n        return 1\n    match"),
        ("    match", "    if method != 'adam':\n        return 1\n    match"),
        (
            "    match",
            "    if method == 'adam':\n        pass\n    else:\n        rate = 1\n    match",
        ),
        ("rate=0.1):", "rate=0.1, mode='fast'):\n    if mode == 'fast':\n        rate = 1"),
        ("        case", "        case 'sgd':\n            return 1\n        case"),
    ],
)
def test_what_can_change_a_finished_run_is_seen(old, new):
    assert not same_program.extends(CONFIG, CONFIG.replace(old, new))


def test_a_new_branch_changes_the_run_that_takes_it():
    now = CONFIG.replace("    match", "    if method == 'adam':\n        return 1\n    match")
    assert same_program.extends(CONFIG, now, {"method": "sgd"})
    assert not same_program.extends(CONFIG, now, {"method": "adam"})
