"""A training continues another in a new folder, with the same results unless something has changed."""

import dataclasses
import shutil
from functools import partial

import jax.numpy as jnp
import numpy as np
import optax
import pytest
import runs
from support import joint_jobs
from support.joint_jobs import PROBLEM, together
from support.source_tree import ROOT

import jaxdist as jd
from jaxdist.cli.main import main
from jaxdist.sites import sealing

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("standard_promotion")]

INNER = optax.sgd(optax.linear_schedule(0.2, 0.05, 24), momentum=0.5)
OUTER = optax.sgd(0.7, momentum=0.6)
FEEDBACK = jd.compress.error_feedback(jd.compress.sign())


def diloco(inner=INNER, period=4):
    return jd.diloco(inner, OUTER, period=period)


def streaming(inner=INNER, delay=3):
    return jd.streaming_diloco(inner, OUTER, period=4, fragments=2, delay=delay, merge="progress")


def make_joint(folder, site, sites=2, earlier=None, **options):
    folder.mkdir(exist_ok=True)
    if earlier:
        options["continue_from"] = earlier / str(site)
    return jd.Joint(folder / "shared", site=site, sites=sites, deadline_seconds=100, **options)


def loss(model, batch, key):
    return joint_jobs.loss(jnp.concatenate(model), batch, key)


def train_run(
    folder, site, algorithm, steps, *, save_every=4, meaning=(), verbose=False, **options
):
    experiment = joint_jobs.experiment(
        algorithm,
        steps=steps,
        joint=make_joint(folder, site, **options),
        loss_fn=loss,
        save_every=save_every,
        keep=jd.checkpoint.Keep(newest=9),
    )
    task = experiment.task._replace(
        init=lambda key: [jnp.zeros(1), jnp.zeros(1)], meaning=dict(meaning)
    )
    experiment = dataclasses.replace(experiment, task=task)
    return np.ravel(jd.train(experiment, folder / str(site), verbose=verbose).model)


def train_loop(folder, site, algorithm, steps, *, checkpoint=None, stop_at=99, keep=2, **options):
    """Takes the steps of worker `site`, and returns a checkpoint."""
    joint = make_joint(folder, site, **options)
    model, state = checkpoint or ([np.zeros(1, np.float32)] * 2, None)
    with jd.Site(
        joint,
        algorithm,
        steps=steps,
        workdir=folder / str(site),
        snapshot_periods=1,
        keep_outer_states=keep,
        verbose=False,
        stop=lambda: loop.step >= stop_at,
    ) as loop:
        model, _ = loop.join(model, (), state=state)
        for step in loop:
            x = np.concatenate(model)
            x = np.float32(x - 0.1 * PROBLEM.gradient(step, x)[site])
            model, _ = loop.sync([x[:1], x[1:]], ())
    return model, loop.state


def at_both(train, folder, *arguments, **options):
    return together(*(partial(train, folder, site, *arguments, **options) for site in range(2)))


def reference(*rounds, rate=lambda step: 0.1):
    """DiLoCo in float64. Each round is its last step and its workers."""
    model = np.zeros(2)
    momentum = np.zeros(2)
    start = 0
    for end, workers in rounds:
        points = np.tile(model, (4, 1))
        for step in range(start, end):
            points -= rate(step) * PROBLEM.gradient(step, points)
        momentum = 0.6 * momentum + model - points[list(workers)].mean(0)
        model = model - 0.7 * momentum
        start = end
    return model


def assert_all_close(models, expected):
    for model in models:
        np.testing.assert_allclose(np.ravel(model), expected, atol=2e-6)


@pytest.mark.parametrize(
    ("algorithm", "options"),
    [
        pytest.param(
            streaming(), {"compressor": FEEDBACK}, id="streaming", marks=pytest.mark.essential
        ),
        pytest.param(diloco(), {"compressor": FEEDBACK, "save_every": 5}, id="middle of a round"),
        pytest.param(diloco(), {"compressor": FEEDBACK, "route": "exchange"}, id="slices"),
        pytest.param(jd.averaged(diloco(), decay=0.9), {"wait_for_restart": False}, id="ema"),
        pytest.param(jd.local_sgd(INNER, period=4), {"topology": jd.topology.ring(2)}, id="gossip"),
    ],
)
def test_runs_that_change_nothing_equal_the_uninterrupted_training(tmp_path, algorithm, options):
    old = tmp_path / "old"
    whole = at_both(train_run, old, algorithm, 16, **options)
    shutil.rmtree(old / "shared")
    continued = at_both(
        train_run, tmp_path / "new", algorithm, 16, earlier=old, continue_at=8, **options
    )
    np.testing.assert_array_equal(continued, whole)


@pytest.mark.essential
def test_two_runs_become_four_with_another_period_and_a_key(tmp_path):
    old = tmp_path / "old"
    inner = optax.sgd(optax.linear_schedule(0.2, 0.0, 20))
    at_both(train_run, old, diloco(inner), 8)
    (tmp_path / "key").write_text(sealing.new_key())
    options = {"sites": 4, "continue_at": 8, "key_file": tmp_path / "key"}
    sites = [
        partial(train_run, tmp_path / "new", site, diloco(inner, 3), 15, earlier=earlier, **options)
        for site, earlier in enumerate([old, old, None, None])
    ]
    rounds = [(end, range(4)) for end in (4, 8, 9, 12, 15)]
    assert_all_close(together(*sites[::-1]), reference(*rounds, rate=lambda step: 0.2 - step / 100))


@pytest.mark.parametrize(("before", "after"), [(3, 0), (0, 1)])
def test_another_delay_starts_from_the_global_model(tmp_path, before, after):
    def make_algorithm(rate, delay):
        return jd.streaming_diloco(
            optax.sgd(rate), optax.sgd(1.0), period=4, fragments=2, delay=delay
        )

    old = tmp_path / "old"
    model = train_run(old, 0, make_algorithm(0.1, before), 8, sites=1)
    with pytest.warns(jd.ResultWarning, match="loses up to a period"):
        continued = train_run(
            tmp_path / "new", 0, make_algorithm(0.0, after), 16, sites=1, earlier=old, continue_at=8
        )
    np.testing.assert_array_equal(continued, model)


def test_a_site_that_loses_its_steps_does_not_claim_to_keep_them(tmp_path, capsys):
    old = tmp_path / "old"
    train_run(old, 0, streaming(), 16, sites=1, save_every=9)
    with pytest.warns(jd.ResultWarning, match="loses up to a period"):
        train_run(
            tmp_path / "new",
            0,
            streaming(delay=1),
            16,
            sites=1,
            earlier=old,
            continue_at=8,
            verbose=True,
        )
    printed = "".join(capsys.readouterr())
    assert "continuing from step 9" in printed
    assert "keeps its own steps" not in printed


def test_a_new_injected_learning_rate_replaces_that_of_the_checkpoint(tmp_path):
    sgd = optax.inject_hyperparams(optax.sgd)
    old = tmp_path / "old"
    train_run(old, 0, diloco(sgd(0.1)), 4, sites=1)
    model = train_run(tmp_path / "new", 0, diloco(sgd(0.3)), 8, sites=1, earlier=old, continue_at=4)
    expected = reference((4, range(4)), (8, range(4)), rate=lambda step: 0.1 if step < 4 else 0.3)
    assert_all_close([model], expected)


def test_a_run_without_that_checkpoint_takes_over_the_model_of_the_others(tmp_path):
    old = tmp_path / "old"
    algorithm = diloco(optax.sgd(0.1))
    whole = at_both(train_run, old, algorithm, 12)
    shutil.rmtree(old / "1/checkpoints/8")
    train = partial(
        train_run, tmp_path / "new", algorithm=algorithm, steps=12, earlier=old, continue_at=8
    )
    with pytest.raises(
        jd.Refused, match=r"steps 4, 12, and not .* or first start a site that has this one"
    ):
        train(1)

    def train_second():
        runs.until((tmp_path / "new/shared/members/2").exists)
        return train(1)

    with pytest.warns(jd.ResultWarning, match="lacks the outer state of step 8"):
        assert_all_close(together(partial(train, 0), train_second), whole[0])


@pytest.mark.essential
def test_a_second_start_never_returns_the_model_of_another_origin(tmp_path):
    train = partial(
        train_run, site=0, algorithm=diloco(), steps=12, sites=1, meaning={"unit": "kg"}
    )
    old, other, new = (tmp_path / name for name in ("old", "other", "new"))
    train(old)
    train(other)
    for options, message in [
        ({"earlier": old}, "steps 4, 8, 12: write such a step"),
        ({"earlier": old, "continue_at": 12}, "write more steps"),
        ({"earlier": old, "continue_at": 2}, "a later step"),
        ({"continue_from": old / "shared", "continue_at": 4}, "not the private folder"),
        ({"earlier": old, "continue_at": 4, "meaning": {"unit": "lb"}}, "had the task's unit"),
        (
            {"earlier": old, "continue_at": 4, "algorithm": diloco(optax.adam(0.1))},
            "cannot continue",
        ),
    ]:
        with pytest.raises(jd.Refused, match=message):
            train(new, **options)
    with pytest.raises(jd.Refused, match="also the new workdir"):
        train(old, earlier=old, continue_at=4)

    model = train(new, earlier=old, continue_at=4)
    with pytest.raises(jd.Refused, match="continue_at was 4 and is 8"):
        train(new, earlier=old, continue_at=8)
    with pytest.raises(jd.Refused, match="write continue_at=4"):
        train(new)
    with pytest.raises(jd.Refused, match="continues another one"):
        train(new, earlier=other, continue_at=4)
    shutil.rmtree(old)
    np.testing.assert_array_equal(train(new, earlier=old, continue_at=4), model)


@pytest.mark.parametrize("make_algorithm", [streaming, diloco])
def test_loops_that_change_nothing_equal_the_uninterrupted_training(tmp_path, make_algorithm):
    train = partial(train_loop, algorithm=make_algorithm(optax.identity()), compressor=FEEDBACK)
    old = tmp_path / "old"
    whole = at_both(train, tmp_path / "whole", steps=16)
    checkpoints = at_both(train, old, steps=8)
    shutil.rmtree(old / "shared")
    sites = [
        partial(train, tmp_path / "new", site, steps=16, checkpoint=x, earlier=old, continue_at=8)
        for site, x in enumerate(checkpoints)
    ]
    for model, _ in together(*sites):
        np.testing.assert_array_equal(model, whole[0][0])


@pytest.mark.essential
def test_a_loop_goes_back_and_resumes_there_without_the_earlier_folder(tmp_path):
    train = partial(train_loop, site=0, algorithm=diloco(optax.identity()), steps=20, sites=1)
    old = tmp_path / "old"
    bad = train(old, stop_at=12)
    with pytest.raises(jd.Refused, match=r"steps 8, 12, and not .* keep more steps"):
        train(tmp_path / "new", earlier=old, continue_at=4)

    with pytest.warns(jd.ResultWarning, match="has restored no checkpoint"):
        train(tmp_path / "forgetful", earlier=old, continue_at=8)

    train = partial(train, tmp_path / "new", earlier=old, continue_at=8)
    with pytest.warns(jd.ResultWarning, match="restored step 12 of the earlier training"):
        checkpoint = train(checkpoint=bad, stop_at=12)
    shutil.rmtree(old)
    model, _ = train(checkpoint=checkpoint)
    assert_all_close([model], reference(*[(end, [0]) for end in range(4, 24, 4)]))


@pytest.mark.filterwarnings("ignore:the loop continues at step")
@pytest.mark.essential
def test_a_signed_training_replaces_a_member_and_can_be_verified(tmp_path, capsys):
    old = tmp_path / "old"
    new = tmp_path / "new"
    old.mkdir()
    new.mkdir()
    train = partial(train_loop, algorithm=diloco(optax.identity()))
    old_keys = joint_jobs.make_signing_keys(old, 2)
    checkpoints = together(*(partial(train, old, i, steps=8, **old_keys[i]) for i in range(2)))

    keys = joint_jobs.make_signing_keys(new, 3)
    train = partial(train, new, steps=16, sites=3, continue_at=8)
    results = together(
        partial(train, 2, **keys[2]),
        partial(train, 1, **keys[1]),
        partial(train, 0, earlier=old, checkpoint=checkpoints[0], **keys[0]),
    )
    expected = reference((4, [0, 1]), (8, [0, 1]), (12, [0, 1, 2]), (16, [0, 1, 2]))
    assert_all_close([model for model, _ in results], expected)
    with pytest.raises(jd.Refused, match="has another key"):
        train(1, sites=2, earlier=old, **old_keys[1])

    verify = ["verify", str(new / "2"), "--members-file", str(new / "members.txt")]
    assert main(verify) == 0
    output = " ".join(capsys.readouterr().out.split())
    assert "continues another training at step 8" in output
    assert output.endswith("site2 2 of 2 rounds 33.3 % 8")
    (new / "2/joint_rounds/2").unlink()
    assert main(verify) != 0


def test_a_schedule_that_replaces_a_constant_counts_all_steps(tmp_path):
    old = tmp_path / "old"
    train_run(old, 0, diloco(optax.sgd(0.1)), 4, sites=1)
    inner = optax.sgd(optax.linear_schedule(0.2, 0.0, 20))
    model = train_run(tmp_path / "new", 0, diloco(inner), 8, sites=1, earlier=old, continue_at=4)
    rounds = (4, range(4)), (8, range(4))
    assert_all_close(
        [model], reference(*rounds, rate=lambda step: 0.1 if step < 4 else 0.2 - step / 100)
    )


def test_a_schedule_that_grows_with_the_steps_is_named(tmp_path, capsys):
    def train(folder, steps, **origin):
        inner = optax.sgd(optax.cosine_decay_schedule(0.1, steps))
        train_run(tmp_path / folder, 0, diloco(inner), steps, sites=1, **origin)

    train("old", 8)
    train("new", 12, earlier=tmp_path / "old", continue_at=8, verbose=True)
    assert "it jumps after step 8" in capsys.readouterr().out


def test_a_table_keeps_its_encoding_from_one_site_to_two_and_back(tmp_path):
    def train(folder, site, sites, steps, **origin):
        ages = np.random.default_rng(site).normal(50 + 10 * site, 10, 100)
        task = jd.tasks.table({"age": ages, "ill": ages > 55}, label="ill", sites=sites)
        joint = make_joint(tmp_path / folder, site, sites, **origin)
        experiment = jd.Experiment(
            algorithm=jd.federated(optax.sgd(1.0), local_steps=4),
            task=task,
            steps=steps,
            workers=sites,
            joint=joint,
            writers=(),
        )
        jd.train(experiment, tmp_path / folder / str(site), verbose=False)
        return jd.load_model(tmp_path / folder / str(site)).metadata["columns"]

    encoding = train("one", 0, 1, 4)
    assert [encoding] * 2 == together(
        partial(train, "two", 0, 2, 8, earlier=tmp_path / "one", continue_at=4),
        partial(train, "two", 1, 2, 8, continue_at=4),
    )
    for steps in (12, 16):
        assert (
            train("alone", 0, 1, steps, continue_from=tmp_path / "two/1", continue_at=8) == encoding
        )


def test_other_frozen_weights_and_a_new_site_with_another_model_are_noticed(tmp_path):
    def train(folder, site, steps, *, base=1.0, sign=1.0, **origin):
        def scaled_loss(model, batch, key):
            return jnp.mean((sign * model["w"] * model["base"] - batch["b"].mean()) ** 2), {}

        joint = make_joint(tmp_path / folder, site, **origin)
        experiment = joint_jobs.experiment(diloco(), steps=steps, joint=joint, loss_fn=scaled_loss)
        task = experiment.task._replace(
            init=lambda key: {"w": jnp.ones(2), "base": jnp.full(2, base)}, frozen="base"
        )
        jd.train(
            dataclasses.replace(experiment, task=task), tmp_path / folder / str(site), verbose=False
        )

    at_both(train, "old", 4)
    with pytest.warns(jd.ResultWarning, match="such as base, differ from those of"):
        train("new", 0, 8, base=2.0, earlier=tmp_path / "old", continue_at=4, initial_sites=1)
    with pytest.raises(jd.Refused, match="computes another function"):
        train("new", 1, 8, sign=-1.0, continue_at=4, initial_sites=1)


def test_a_loop_stores_its_newest_round_as_the_error_advises(tmp_path):
    train = partial(train_loop, site=0, algorithm=diloco(optax.identity()), steps=12, sites=1)
    old = tmp_path / "old"
    checkpoint = train(old, stop_at=8, keep=0)
    continue_it = partial(
        train, tmp_path / "new", checkpoint=checkpoint, earlier=old, continue_at=8
    )
    with pytest.raises(jd.Refused, match="stop=lambda: True"):
        continue_it()
    assert train(old, checkpoint=checkpoint, stop_at=0)[1] == checkpoint[1]
    assert_all_close(continue_it()[:1], reference((4, [0]), (8, [0]), (12, [0])))


def test_the_language_model_continues_at_one_of_two_sites(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    config = [str(ROOT / "configs/language_model.py"), "--layers=1", "--width=64", "--context=16"]
    config += ["--inner=adamw", "--period=2", "--steps=6", "--save-every=2", "--test-windows=2"]
    first = ["--sites=2", "--workers=2", "--initial-sites=1", "--folder=old", "--keep-every=2"]
    assert main(["train", *config, *first, "--workdir=first"]) == 0

    config += ["--workers=1", "--folder=new", "--continue-from=first"]
    assert main(["check", *config, "--continue-at=3"]) == 2
    assert "steps 2, 4, 6, and not of step 3" in capsys.readouterr().err
    assert main(["train", *config, "--continue-at=2", "--workdir=second"]) == 0
    assert "learned since step 2 from the data of site 0 (2 of 2" in capsys.readouterr().out
