"""A start method counts as chosen only if the program has set it."""

import subprocess
import sys

PROGRAM = """
import multiprocessing
from jaxdist.utils.start_method import is_chosen

assert not is_chosen()
multiprocessing.get_context()  # A progress bar does this for its lock.
assert not is_chosen()
multiprocessing.set_start_method(multiprocessing.get_start_method(), force=True)
assert is_chosen()
"""


def test_the_default_is_no_choice_unless_the_program_sets_it():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)
