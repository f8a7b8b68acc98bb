"""The options of `.ci/mutations`. It runs this file to check them before it installs anything."""

import argparse
from pathlib import Path


def parse():
    parser = argparse.ArgumentParser(
        prog=".ci/mutations",
        description="Plants random faults in the core, and says which of them the tests of .ci/run miss.",
    )
    add = parser.add_argument
    add("--record", type=Path, help=argparse.SUPPRESS)
    add("--seed", type=int, default=0, help="chooses the sample")
    add("--count", type=int, default=60, help="how many faults to plant")
    add("--subtle", action="store_true", help="leave out the operators that mostly crash")
    add(
        "--files",
        nargs="+",
        metavar="GLOB",
        help="of the package, in place of the core: 'data/*.py'",
    )
    add("--seconds", type=float, default=120, help="how long the tests of one fault may take")
    add("--only", type=int, nargs="+", metavar="NUMBER", help="repeat these faults of the sample")
    options = parser.parse_args()
    if not all(1 <= number <= options.count for number in options.only or [1]):
        parser.error(f"--count is {options.count}, and the numbers of faults go from 1 to that")
    return options


if __name__ == "__main__":
    parse()
