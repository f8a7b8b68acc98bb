"""`jaxdist sweep`: every combination once, nothing repeated, and no run lost by another that diverges."""

import json
import sys

import pytest
import runs

from jaxdist.cli import main
from jaxdist.errors import NotFinite, Refused
from jaxdist.run.loop.outcome import Outcome
from jaxdist.run.sweeps import sweep

DIGITS = str(runs.CONFIGS / "digits_gossip.py")


@pytest.fixture
def trained(monkeypatch):
    """Records the folders that would be trained; a learning rate above 1 diverges."""
    folders = []

    def train(config, folder, *, log):
        folders.append(folder.name)
        if config.keywords["learning_rate"] > 1:
            raise NotFinite("step 3: worker 0 has a loss that is not finite")
        return Outcome(2, finished=config.keywords["seed"] < 2, last={})

    monkeypatch.setattr(sweep, "train_config", train)
    return folders


def test_all_combinations_are_trained_although_one_diverges(tmp_path, trained):
    chosen = sweep.members(["learning_rate=0.1,9", "workers=4"], seeds=2)
    messages = []
    options = ["--steps", "2"]
    assert sweep.run_all(DIGITS, options, tmp_path, chosen, one_by_one=True, log=messages.append)
    assert trained == [
        f"learning_rate={rate},workers=4,seed={seed}" for rate in ("0.1", "9") for seed in (0, 1)
    ]
    assert sum("not finite" in line for line in messages) == 2


def test_a_run_that_is_stopped_stops_the_sweep(tmp_path, trained):
    chosen = sweep.members([], seeds=4)
    assert not sweep.run_all(DIGITS, [], tmp_path, chosen, one_by_one=True, log=lambda line: None)
    assert trained == ["seed=0", "seed=1", "seed=2"]


def test_a_bad_value_is_rejected_before_the_first_run(tmp_path, trained):
    chosen = sweep.members(["workers=2,-1"], seeds=0)
    with pytest.raises(Refused, match="was given -1"):
        sweep.run_all(DIGITS, [], tmp_path, chosen)
    assert not trained


@pytest.mark.parametrize(
    ("values", "seeds", "message"),
    [
        (["learning_rate"], 0, "expected an option of the config"),
        (["learning_rate=0.1,0.1"], 0, "different values"),
        (["steps=1,2", "steps=3"], 0, "steps is given twice"),
        (["seed=1,2"], 3, "seed is given twice"),
        ([], -1, "--seeds 3"),
        ([], 0, "nothing varies"),
    ],
)
def test_unreadable_sweep_arguments_are_rejected_with_a_suggested_fix(values, seeds, message):
    with pytest.raises(Refused, match=message):
        sweep.members(values, seeds)


@pytest.mark.medium
def test_the_command_trains_compares_and_repeats_nothing(tmp_path, capsys):
    words = ["sweep", DIGITS, "--seeds", "2", "--steps", "2", "--workdir", str(tmp_path / "all")]
    assert main.main(words) == 0
    first = capsys.readouterr().out
    assert first.count("fresh run") == 2
    assert "test/accuracy (higher)" in first
    assert "±" in first
    lines = runs.lines(tmp_path / "all" / "seed=1")
    assert main.main(words) == 0
    again = capsys.readouterr().out
    assert "fresh run" not in again
    assert "2 of 2 runs are complete already" in again
    assert "in one program" not in again  # which would have been compiled
    assert runs.lines(tmp_path / "all" / "seed=1") == lines
    assert again.splitlines()[-3:] == first.splitlines()[-3:]


STUDY = """
import jaxdist as jd
from {module} import make
RATES = {{"low": 0.01}}
def experiment(*, rate: str = "low", seed: int = 0) -> jd.Experiment:
    task = jd.tasks.digits(2, batch_size=4, seed=seed)
    return jd.Experiment(algorithm=jd.all_reduce(make(RATES[rate])), task=task, steps=2, workers=2, seed=seed)
"""


@pytest.mark.slow
def test_seeds_of_different_code_are_not_averaged(tmp_path, capsys, standard_promotion):
    """A new comment or entry of a dictionary changes nothing."""
    module, study = tmp_path / "rule_of_a_study.py", tmp_path / "study.py"
    module.write_text("from optax import sgd as make\n")
    study.write_text(STUDY.format(module=module.stem))

    def swept(seeds, code=0):
        sys.modules.pop(module.stem, None)
        words = ["sweep", str(study), "--seeds", str(seeds), "--workdir", str(tmp_path / "runs")]
        assert main.main(words) == code
        return capsys.readouterr()[bool(code)]

    assert "changed" not in swept(1)
    module.write_text("from optax import sgd as make  # the best\n")
    study.write_text(study.read_text().replace("0.01}", '0.01, "high": 1.0}'))
    assert "changed" not in swept(1)
    module.write_text("from optax import adam as make\n")
    assert "module rule_of_a_study has changed" in swept(2, code=2)
    assert not (tmp_path / "runs/seed=1").exists()

    # An earlier release has recorded no fingerprint.
    file = tmp_path / "runs/seed=0/experiment.json"
    record = json.loads(file.read_text())
    del record["fingerprint"]
    file.write_text(json.dumps(record))
    assert "module rule_of_a_study has changed: loss at step 2 was" in swept(2, code=2)
    assert not (tmp_path / "runs/seed=1").exists()

    other_seed = ["--seed", "1", "--workdir", str(tmp_path / "runs/seed=1")]
    assert main.main(["train", str(study), *other_seed]) == 0
    assert main.main(["compare", str(tmp_path / "runs"), "--workdir", str(tmp_path)]) == 0
    assert "module rule_of_a_study has changed between" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("extra", [[], ["--one-by-one"]], ids=["together", "one by one"])
def test_a_run_that_has_diverged_is_not_the_best(tmp_path, capsys, extra):
    study = tmp_path / "study.py"
    study.write_text(
        STUDY.format(module="optax")
        .replace("import make", "import sgd as make")
        .replace("0.01}", '0.01, "inf": 1e38, "high": 0.1}')
        .replace("steps=2", "steps=4, evaluate_every=1")
    )
    words = ["sweep", str(study), "--set", "rate=low,inf,high", "--workdir", str(tmp_path / "runs")]
    assert main.main([*words, *extra]) == 0
    table = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert ["rate=inf", "1", "nan", "nan"] in table
