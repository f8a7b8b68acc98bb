"""A private site that continues an earlier training keeps counting in the same ledger."""

import json
import shutil
from collections import Counter
from functools import partial

import numpy as np
import optax
import pytest
from private_runs import TASK, experiment, privacy, stream
from support.joint_jobs import together

import jaxdist as jd
from jaxdist.dp_sgd import accounting, ledger

pytestmark = [
    pytest.mark.slow,
    pytest.mark.essential,
    pytest.mark.usefixtures("standard_promotion"),
]


def test_the_ledger_of_a_continued_site_keeps_the_undone_steps(tmp_path):
    file = tmp_path / "site.ledger"
    counted = partial(privacy, ledger=file)

    def train(name, settings, steps=8, resume="auto", **origin):
        joint = jd.Joint(tmp_path / f"{name}_shared", site=0, sites=1, **origin)
        algorithm = jd.federated(optax.sgd(0.1), local_steps=2)
        options = {"algorithm": algorithm, "joint": joint, "privacy": settings, "steps": steps}
        jd.train(
            experiment(TASK, save_every=4, **options), tmp_path / name, resume=resume, verbose=False
        )
        return json.loads((tmp_path / name / "privacy.json").read_text())

    train("old", counted())
    origin = {"continue_from": tmp_path / "old", "continue_at": 4}
    with pytest.raises(jd.Refused, match="turn it on again"):
        train("public", None, **origin)
    with pytest.raises(jd.Refused, match="lacks them: name that ledger"):
        train("forgetful", counted(ledger=tmp_path / "empty.ledger"), **origin)
    with pytest.raises(jd.Refused, match="budget of site 0 is spent"):
        train("spent", counted(), **origin)
    with pytest.raises(jd.Refused, match="includes the earlier training, which has spent 2"):
        train("smaller", counted(epsilon=1), **origin)

    status = train("new", counted(epsilon=3, total_epsilon=3), **origin)
    assert status["steps"] == 8 + 4
    assert status["epsilon"] == pytest.approx(3, abs=0.05)
    shutil.rmtree(tmp_path / "old")
    with pytest.warns(jd.ResultWarning, match="epsilon was"):
        train("new", counted(epsilon=4, total_epsilon=4), steps=10, resume="force", **origin)
    assert ledger.count_ledger_steps(ledger.read(file).entries).total() == 8 + 6


@pytest.mark.parametrize(
    "algorithm",
    [
        jd.federated(optax.sgd(0.1), local_steps=4),
        jd.streaming_diloco(optax.sgd(0.1), optax.sgd(1.0), period=4, fragments=2, delay=1),
    ],
    ids=["federated", "streaming"],
)
def test_a_new_site_spends_its_epsilon_on_the_steps_that_it_takes(tmp_path, algorithm):
    def train(name, site, sites, steps, epsilon, seconds=100, **origin):
        joint = jd.Joint(
            tmp_path / name, site=site, sites=sites, deadline_seconds=seconds, **origin
        )
        settings = privacy(epsilon=epsilon, total_epsilon=3, ledger=tmp_path / f"{site}.ledger")
        task = TASK._replace(stream=stream(sizes=[48] * sites))
        options = {"algorithm": algorithm, "joint": joint, "privacy": settings, "steps": steps}
        folder = tmp_path / f"{name}{site}"
        jd.train(experiment(task, **options), folder, verbose=False)
        return json.loads((folder / "privacy.json").read_text())

    train("old", 0, sites=1, steps=16, epsilon=2)
    with pytest.raises(jd.Refused, match="total_epsilon has to cover both"):
        train("old", 0, sites=1, steps=16, epsilon=1)

    join = partial(train, "new", sites=2, steps=24, epsilon=3, continue_at=16)
    spent = ledger.read(tmp_path / "0.ledger").entries
    with pytest.raises(jd.Refused, match="has sent no update"):
        join(0, continue_from=tmp_path / "old0", seconds=0)
    assert ledger.read(tmp_path / "0.ledger").entries == spent

    _, newcomer = together(partial(join, 0, continue_from=tmp_path / "old0"), partial(join, 1))
    # The last message leaves before the steps of the delay.
    assert newcomer["steps"] == 8 - algorithm.outer_step.delay
    (mechanism,) = newcomer["mechanisms"]
    expected = accounting.calibrate(8 / 48, 8, epsilon=3, delta=1e-5, spent=Counter())
    assert mechanism["noise_multiplier"] == pytest.approx(expected.noise_multiplier)


def test_sites_finish_without_one_whose_budget_lacks_the_last_round(tmp_path):
    def train(site):
        joint = jd.Joint(tmp_path / "shared", site=site, sites=2, min_sites=2)
        settings = privacy(ledger=tmp_path / f"{site}.ledger")
        algorithm = jd.federated(optax.sgd(0.1), local_steps=4)
        options = {"steps": 16, "evaluate_every": 4, "save_every": 8}
        made = experiment(algorithm=algorithm, joint=joint, privacy=settings, **options)
        return jd.train(made, tmp_path / str(site), verbose=False)

    earlier = privacy(epsilon=0.5, total_epsilon=2, ledger=tmp_path / "1.ledger")
    jd.train(experiment(privacy=earlier), tmp_path / "earlier", verbose=False)
    with pytest.warns(jd.ResultWarning, match=r"step 4: .* covers \d+ of the remaining 12 steps"):
        first, second = together(partial(train, 0), partial(train, 1))
    np.testing.assert_array_equal(first.params["w"], second.params["w"])
    assert first.history["step"].tolist() == [*range(1, 17)]
    assert first.last["epsilon"] > 0
    # Site 1 has taken no further step, so its last record repeats its last loss.
    assert second.last["loss"] == second.history["loss"].iloc[-2] > 0
