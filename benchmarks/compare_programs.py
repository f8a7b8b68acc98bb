"""Lists the algorithms whose step differs between two checkouts, by the StableHLO of every test case.

    python benchmarks/compare_programs.py OLD NEW [--only NAME/LABEL] [--diff]

OLD and NEW are folders that hold `jaxdist/` and `tests/cases/`. Each is lowered by a process of its own, on
eight simulated devices, once with a device for every worker and once with two lanes on each. A change that
moves or renames code leaves every line equal: names of functions and of arguments, and where they came from
in the source, are left out.
"""

import argparse
import difflib
import hashlib
import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

WORKERS, DEVICES = 8, (8, 4)
# Labels that do not affect the computation: the paths of arguments and results, and the module's name.
LABELS = (
    re.compile(r'\s*\{jax\.(arg|result)_info = "[^"]*"\}'),
    re.compile(r'jax\.(arg|result)_info = "[^"]*"(, )?'),
    re.compile(r"module @\S+"),
)
FUNCTION = re.compile(r"@([A-Za-z_][\w.$-]*)")


def normalised(text: str) -> str:
    """The text of a program with functions numbered as they come, and without labels."""
    for pattern in LABELS:
        text = pattern.sub("", text)
    known: dict[str, str] = {}
    return FUNCTION.sub(lambda m: known.setdefault(m[1], f"@f{len(known)}"), text)


def lower(only: str) -> dict[str, str]:
    """The program of one step of every case, by `name/label/devices`, in the checkout that is on the path."""
    import cases
    import jax
    import numpy as np
    import references

    import jaxdist as jd

    jax.config.update("jax_numpy_dtype_promotion", "standard")
    data = references.quadratic(WORKERS, 5, seed=3, noise=0.3)
    batch = {k: v.astype(np.float32) for k, v in data.arrays(0).items()}
    made = {f"{name}/{label}": cases.case(name, label) for name, label in cases.ALL}
    algorithms = {name: (case.make(WORKERS), case.parts) for name, case in made.items()}
    algorithms |= {name: (algorithm, ()) for name, algorithm in further_cases().items()}
    programs = {}
    for name, (algorithm, parts) in algorithms.items():
        for devices in DEVICES if only in name else ():
            mesh = jax.sharding.Mesh(np.array(jax.devices()[:devices]), ("worker",))
            trainer = jd.execute(algorithm, cases.loss, workers=WORKERS, mesh=mesh)
            text = trainer.lower(cases.start(5, np.float32, parts=parts), batch).as_text()
            programs[f"{name}/{devices}"] = normalised(text)
    return programs


def further_cases() -> dict[str, Any]:
    """Further cases: lost messages, workers that drop out, a clock, and more rounds than branches."""
    import optax

    import jaxdist as jd

    rule, ring, faults = optax.sgd(0.1, momentum=0.5), jd.topology.ring(WORKERS), jd.faults
    gossip = jd.gossip(rule, ring)
    many = jd.topology.random_matching(WORKERS, 300, seed=0)
    links, away = faults.link_loss(0.1, seed=0), faults.workers_lost([1], start=2)
    return {
        "beside/gossip, links": jd.faulty(gossip, links),
        "beside/gossip, workers": jd.faulty(gossip, away),
        "beside/gossip, many rounds": jd.gossip(rule, many),
        "beside/gossip, many rounds, links": jd.faulty(jd.gossip(rule, many), links),
        "beside/push_sum, links": jd.faulty(jd.push_sum(rule, ring), links),
        "beside/exact_diffusion, links": jd.faulty(jd.exact_diffusion(rule, ring), links),
        "beside/relay, links": jd.faulty(jd.relay(rule, jd.topology.tree(WORKERS)), links),
        "beside/gossip, timed": jd.timed(gossip, jd.clock.constant(WORKERS)),
    }


def lowered(checkout: Path, only: str) -> dict[str, str]:
    """The same, by a process that imports from this checkout alone."""
    environment = dict(
        os.environ,
        PYTHONPATH=os.pathsep.join(str(checkout / part) for part in ("", "tests")),
        JAX_PLATFORMS="cpu",
        JAX_NUM_CPU_DEVICES="8",
        NPROC="16",
    )
    command = [sys.executable, str(Path(__file__).resolve()), "--lower", "--only", only]
    done = subprocess.run(
        command, cwd=checkout, env=environment, capture_output=True, text=True, check=False
    )
    if done.returncode:
        sys.exit(f"{checkout}: {done.stderr[-2000:]}")
    return json.loads(done.stdout.splitlines()[-1])


def digest(text: str) -> str:
    """A short name for a text."""
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def main() -> int:
    """Says which programs differ; 1 if any does."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("checkouts", nargs="*", type=Path, metavar="CHECKOUT")
    parser.add_argument("--only", default="", help="cases whose name holds this")
    parser.add_argument("--diff", action="store_true", help="show what differs")
    parser.add_argument("--lower", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.lower:
        print(json.dumps(lower(given.only)))
        return 0
    if len(given.checkouts) != 2:
        parser.error("write two checkouts: OLD NEW")
    old, new = (lowered(path.resolve(), given.only) for path in given.checkouts)
    differ = 0
    for case in sorted({*old, *new}):
        before, after = old.get(case, ""), new.get(case, "")
        same = before == after
        differ += not same
        words = "same" if same else "only in one" if not (before and after) else "DIFFERS"
        print(f"{case:60} {digest(before)} {digest(after)} {words}")
        if given.diff and not same:
            lines = (text.splitlines(keepends=True) for text in (before, after))
            sys.stdout.writelines(difflib.unified_diff(*lines, "old", "new", n=2))
    print(f"{differ} of {len({*old, *new})} programs differ")
    return bool(differ)


if __name__ == "__main__":
    sys.exit(main())
