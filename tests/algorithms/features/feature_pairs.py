"""Which features combine. Run as a script, this file writes the tables into the manual."""

import itertools
import re
from pathlib import Path

PAGE = Path(__file__).parents[3] / "docs/reference/combining.md"
BEGIN, END = "<!-- generated tables -->", "<!-- end of generated tables -->"

# The name of each feature, which is also that of its invariant, and how the manual calls it.
FEATURES = {
    "frozen": "`frozen=`",
    "mutable": "`mutable=`",
    "personal": "`personal=`",
    "ema": "EMA",
    "pruning": "pruning",
    "privacy": "`jd.privacy`",
    "robust": "robust aggregator",
    "compressor": "compressor",
    "faults": "dropped workers",
    "byzantine": "Byzantine workers",
    "simulated_time": "simulated time",
    "schedule_free": "schedule-free optimizer",
    "accumulation": "`accumulate=`",
    "compute_dtype": "`compute_dtype=`",
    "fsdp": "FSDP",
    "resize": "`jd.resize`",
    "joint": "`jd.Joint`",
    "after_update": "`after_update=`",
    "skipping": "skipped steps",
    "spreading": "`spread_examples=`",
}

# The features for which an algorithm has no argument.
NOT_OFFERED = {
    "all_reduce": set(),
    "diloco": set(),
    "federated": {"compressor"},
    "gossip": {"robust"},
    "sign_majority": {"robust", "compressor"},
    "downpour": {"robust", "compressor"},
}

NO_BOUND, TWO_COPIES, NO_ROUNDS = (
    "does not bound what a client",
    "one copy of the",
    "only at outer steps",
)
# The features that an algorithm rejects, with words of the error.
REJECTED_BY = {
    "all_reduce": {"privacy": NO_BOUND, "joint": NO_ROUNDS},
    "diloco": {"privacy": NO_BOUND, "schedule_free": TWO_COPIES},
    "federated": {"schedule_free": TWO_COPIES},
    "gossip": {"privacy": NO_BOUND, "joint": NO_ROUNDS},
    "sign_majority": {
        "personal": "has no optax optimizer",
        "privacy": NO_BOUND,
        "joint": NO_ROUNDS,
    },
    "downpour": {
        "privacy": NO_BOUND,
        "simulated_time": "takes the clock itself",
        "schedule_free": TWO_COPIES,
        "joint": NO_ROUNDS,
    },
}

# The pairs that every algorithm rejects: words of the error, and the reason for the manual.
REJECTED = {
    ("mutable", "privacy"): (
        "would reach the readout without clipping or noise",
        "Batch statistics would be published without noise. Counters and random keys are allowed.",
    ),
    ("personal", "privacy"): (
        "would reach the readout without noise",
        "The readout would contain the personal parameters without noise.",
    ),
    ("privacy", "after_update"): (
        "a copy of a client's weights would reach the readout",
        "A target network would publish a client's weights without noise.",
    ),
    ("privacy", "robust"): (
        "by more than the noise is calibrated for",
        "One client could change the result by more than the noise covers.",
    ),
    ("privacy", "faults"): (
        "each remaining private client",
        "The remaining clients would have more weight than the noise covers.",
    ),
    ("privacy", "joint"): (
        "while a site is missing",
        "While a site is missing, the remaining clients would have more weight than the noise covers.",
    ),
    ("robust", "compressor"): (
        "write either compressor",
        "An aggregator needs whole messages.",
    ),
    ("compressor", "joint"): (
        "and compress by jd.Joint",
        "Sites compress their messages with `jd.Joint(..., compressor=...)` instead.",
    ),
    ("faults", "joint"): ("simulates faults within one launch", "Sites have real faults."),
    ("byzantine", "joint"): (
        "simulates an attack within one launch",
        "An attack is simulated within one launch.",
    ),
    ("simulated_time", "joint"): ("sites take real time", "Sites take real time."),
}

# The pairs that only one algorithm rejects, with words of the error.
REJECTED_WITH = {("gossip", "compressor", "faults"): "with a lost payload"}

# Whether `all_reduce` and `diloco` take each kind of compressor while workers drop out.
WITH_DROPPED_WORKERS = {
    "cast": False,
    "int8": False,
    "int4": False,
    "qsgd": False,
    "ternary": False,
    "sign": False,
    "cast(..., summed=True)": True,
    "top_k": True,
    "random_k": True,
    "chunked_top_k": True,
    "dct_top_k": True,
}

PAIRS = [*itertools.combinations(FEATURES, 2)]
CASES = [(name, *pair) for name in NOT_OFFERED for pair in PAIRS if not NOT_OFFERED[name] & {*pair}]


def errors(family, pair):
    """Words of each error by which an algorithm may reject a pair; none if it combines."""
    of_family = [words for name, words in REJECTED_BY[family].items() if name in pair]
    if words := REJECTED_WITH.get((family, *pair)):
        of_family.append(words)
    return of_family + ([REJECTED[pair][0]] if pair in REJECTED else [])


def tables():
    """The part of the manual that says which features combine."""

    def table(head, rows):
        return ["| " + " | ".join(row) + " |" for row in (head, ["---"] * len(head), *rows)] + [""]

    def takes(family, name):
        return "" if name in NOT_OFFERED[family] else "no" if name in REJECTED_BY[family] else "yes"

    def compressors(*, work):
        return ", ".join(f"`{name}`" for name, x in WITH_DROPPED_WORKERS.items() if x == work)

    names = [*FEATURES]
    return "\n".join(
        [
            '**Algorithms.**\n"No" is an error, and an empty cell means that there is no such argument.\n',
            *table(
                ["feature", *(f"`{family}`" for family in NOT_OFFERED)],
                [[FEATURES[x], *(takes(family, x) for family in NOT_OFFERED)] for x in names],
            ),
            "**Rejected pairs.**\nAll other pairs work with each algorithm that takes both features.\n",
            *table(
                ["pair", "reason"],
                [[f"{FEATURES[a]}, {FEATURES[b]}", why] for (a, b), (_, why) in REJECTED.items()]
                + [
                    [
                        "most compressors, dropped workers",
                        f"With {compressors(work=False)}, each worker averages one part for all others. "
                        f"`ef21` and compressed `gossip` are rejected too. {compressors(work=True)} work.",
                    ]
                ],
            ),
        ]
    )


def page():
    """The page of the manual with the current tables."""
    made = f"{BEGIN}\n{tables()}\n{END}"
    return re.sub(f"{BEGIN}.*{END}", lambda _: made, PAGE.read_text(), flags=re.DOTALL)


if __name__ == "__main__":
    PAGE.write_text(page())
