"""Compares robust aggregators when two of eight workers are Byzantine.

    python configs/studies/liars.py

An MLP on scikit-learn's digits by `jd.all_reduce`, 32 images per worker and step, SGD with momentum 0.9 on
the combined gradient; nothing is downloaded. Every aggregator trains with three learning rates and three
seeds in one program, and the best rate under each attack counts. The attacks are not tuned against the
aggregators.
"""

import tyro
from heterogeneous_data import accuracies
from steps_to_target import initial, programs

import jaxdist as jd

WORKERS, LIARS = 8, 2
RULES = {
    "mean": None,
    "median": jd.robust.median(),
    "trimmed mean": jd.robust.trimmed_mean(LIARS),
    "Krum": jd.robust.krum(LIARS),
    "centered clipping": jd.robust.centered_clipping(1.0, 1),
    "median norm": jd.robust.median_norm(),
}
ATTACKS = {
    "no liars": None,
    "sign_flip(10)": jd.attacks.sign_flip(10.0),
    "gaussian(10)": jd.attacks.gaussian(10.0),
    "a_little_is_enough(1.5)": jd.attacks.a_little_is_enough(1.5),
    "inner_product(3)": jd.attacks.inner_product(3.0),
}


def study(*, steps: int = 200, seeds: int = 3) -> None:
    """Prints a table: the test accuracy in percent, for data that are split at random / sorted by label.

    Args:
      steps: of every run.
      seeds: the number of seeds.
    """
    splits = [
        [jd.tasks.digits(WORKERS, split=split, seed=seed) for seed in range(seeds)]
        for split in ("iid", "by_label")
    ]
    params = initial(splits[0][0], seeds)
    print(f"| | {' | '.join(ATTACKS)} |\n{'|---' * (len(ATTACKS) + 1)}|")
    for name, reducer in RULES.items():
        cells = []
        for attack in ATTACKS.values():

            def make(workers, inner, reducer=reducer, attack=attack):
                method = jd.all_reduce(inner, reducer=reducer)
                return method if attack is None else jd.byzantine(method, LIARS, attack)

            compiled = programs(make, splits[0][0], params)
            means = (accuracies(compiled, tasks, steps=steps).mean() for tasks in splits)
            cells.append(" / ".join(f"{mean:.0f}" for mean in means))
        print(f"| {name} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    tyro.cli(study)
