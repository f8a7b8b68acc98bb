"""A loop with `jd.Site` that ends early releases the others, and a second start never gets a wrong model."""

import shutil
import subprocess
import sys
import threading

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import runs
from support.joint_jobs import has_message, together

import jaxdist as jd
from jaxdist.errors import NotFinite

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]

DILOCO = jd.diloco(optax.identity(), optax.sgd(0.5), period=2)
START = {"a": np.zeros(2, np.float32), "b": np.zeros(2, np.float32)}


def make_site(folder, number=0, *, sites=1, compressor=None, **options):
    joint = jd.Joint(
        folder, site=number, sites=sites, deadline_seconds=100, min_sites=1, compressor=compressor
    )
    return jd.Site(joint, DILOCO, steps=8, **{"log": lambda line: None, **options})


def train(site, increments=(1,) * 8, model=START, **checkpoint):
    """Each step adds an increment to all weights."""
    with site:
        model, _ = site.join(model, (), **checkpoint)
        for _, increment in zip(site, increments, strict=False):
            model, _ = site.sync({name: x + increment for name, x in model.items()}, ())
    return model


def train_until(folder, step):
    site = make_site(folder, stop=lambda: site.step >= step)
    return train(site), site.state


@pytest.mark.parametrize("has_workdir", [False, True])
def test_a_second_training_in_a_finished_folder_is_rejected(tmp_path, has_workdir):
    workdir = tmp_path / "mine" if has_workdir else None
    train(make_site(tmp_path / "shared", workdir=workdir))
    with pytest.raises(jd.Refused, match=r"has finished the training .* step=8"):
        train(make_site(tmp_path / "shared", workdir=workdir), [7] * 8)
    with pytest.warns(jd.ResultWarning, match="had already finished"):
        assert train(make_site(tmp_path / "shared", workdir=workdir), step=8)["a"][0] == 4


def test_a_second_start_without_a_checkpoint_continues_only_on_request(tmp_path):
    train_until(tmp_path, 4)
    with pytest.raises(jd.Refused, match="has updates from an earlier start"):
        train(make_site(tmp_path), [3] * 8)
    assert train(make_site(tmp_path, catch_up=True), [3] * 8)["a"][0] == 2 + 6


def test_the_state_ties_a_checkpoint_to_its_training(tmp_path):
    model, state = train_until(tmp_path / "first", 4)
    train_until(tmp_path / "second", 4)
    restored = jax.tree.map(jnp.asarray, state)
    with pytest.raises(jd.Refused, match="belongs to another training"):
        train(make_site(tmp_path / "second"), model=model, state=restored)
    assert train(make_site(tmp_path / "first"), model=model, state=restored)["a"][0] == 4


def test_an_older_checkpoint_is_not_mistaken_for_a_rollback(tmp_path):
    model, state = train_until(tmp_path, 2)
    site = make_site(tmp_path, stop=lambda: site.step >= 4)
    train(site, model=model, state=state)
    with pytest.warns(jd.ResultWarning, match="step 2 are replaced by the common model of step 4"):
        train(make_site(tmp_path), model=model, state=state)


def test_a_checkpoint_that_is_not_finite_is_rejected(tmp_path):
    model, _ = train_until(tmp_path, 2)
    with pytest.raises(NotFinite, match="restored model of step 3"):
        train(make_site(tmp_path), model=model | {"b": np.float32([0, np.nan])}, step=3)


def test_a_checkpoint_with_an_infinite_mask_resumes(tmp_path):
    model = {**START, "mask": np.float32([0, -np.inf])}
    model = train(make_site(tmp_path, mutable="mask", stop=lambda: True), [1], model)
    model = train(make_site(tmp_path, mutable="mask"), model=model, step=1)
    assert model["a"][0] == 4
    assert model["mask"].tolist() == [8, -np.inf]


def test_a_folder_that_has_lost_rounds_never_rewinds_a_loop_silently(tmp_path):
    folder = tmp_path / "shared"
    model, state = train_until(folder, 4)
    (folder / "members/2").unlink()
    with pytest.warns(jd.ResultWarning, match="goes back from step 4 to .* at step 2"):
        train(make_site(folder, stop=lambda: True), [], model, state=state)

    shutil.rmtree(folder / "members")
    for checkpoint in {"state": state}, {"step": 4}:
        with pytest.raises(
            jd.Refused, match="has lost their rounds.* step=0 in a new shared folder"
        ):
            train(make_site(folder), model=model, **checkpoint)
    assert train(make_site(tmp_path / "new"), model=model)["a"][0] == 2 + 4


def test_a_loader_that_runs_out_is_reported_and_nobody_waits_for_it(tmp_path):
    lines = []
    with pytest.warns(jd.ResultWarning, match="has ended after 5 of 8 steps"):
        model, _ = together(
            lambda: train(make_site(tmp_path, 0, sites=2, log=lines.append)),
            lambda: train(make_site(tmp_path, 1, sites=2), [3] * 5),
        )
    assert "step 6: site 1 has ended its loop early, and is left out" in lines
    assert model["a"][0] == 2 + 2 + 1 + 1


@pytest.mark.parametrize("is_decided_meanwhile", [False, True])
def test_a_loop_that_is_stopped_in_a_wait_resumes_without_losing_a_step(
    tmp_path, is_decided_meanwhile
):
    site = make_site(tmp_path, sites=2, stop=lambda: has_message(tmp_path, 0, 1))
    model = train(site)
    assert (site.is_stopped, site.is_done, site.step, model["a"][0]) == (True, False, 2, 2)
    is_waiting = threading.Event()

    def resume():
        if is_decided_meanwhile:
            runs.until((tmp_path / "members/1").exists)
        resumed = make_site(tmp_path, sites=2, stop=is_waiting.set)
        return train(resumed, [1] * 6, model, state=site.state)

    def train_partner():
        assert is_decided_meanwhile or is_waiting.wait(100)
        return train(make_site(tmp_path, 1, sites=2), [3] * 8)

    assert [x["a"][0] for x in together(resume, train_partner)] == [8, 8]


def test_the_residual_follows_a_message_that_counts_while_its_loop_is_away(tmp_path):
    """The messages of site 0 are [6, 0], [0, 8], [12, 0] and [0, 8], and those of site 1 are zero."""
    folder = tmp_path / "shared"
    options = {"sites": 2, "compressor": jd.compress.error_feedback(jd.compress.top_k(0.5))}
    increments = [np.float32([3, 2])] * 8
    site = make_site(
        folder, workdir=tmp_path / "mine", stop=lambda: has_message(folder, 0, 1), **options
    )
    model = train(site, increments)
    with pytest.raises(jd.Refused, match="mine belongs to site 0"):
        train(make_site(folder, 1, workdir=tmp_path / "mine", **options))

    def resume():
        runs.until((folder / "members/1").exists)
        return train(
            make_site(folder, workdir=tmp_path / "mine", **options),
            increments,
            model,
            state=site.state,
        )

    final, _ = together(
        resume, lambda: train(make_site(folder, 1, workdir=tmp_path / "theirs", **options), [0] * 8)
    )
    assert final["a"].tolist() == [18 / 4, 16 / 4]


@pytest.mark.parametrize("step", [0, 1])
def test_a_counter_of_steps_skips_them_too_and_an_equal_integer_does_not(tmp_path, step):
    model = {**START, "counter": jnp.int32(step), "other": jnp.int32(step)}
    options = {"mutable": ["counter", "other"], "stop": lambda: True, "catch_up": True}
    with pytest.raises(jd.Refused, match=r"mutable integers \(counter, other\)"):
        make_site(tmp_path, **options).join(model)

    train(make_site(tmp_path, counters=[], **options), model=model)
    with make_site(tmp_path, counters="counter", **options) as site:
        model, _ = site.join(model, (), step=step)
    assert (model["counter"], model["other"]) == (site.step, step)
    assert site.step > 1


def test_a_cell_that_was_interrupted_runs_again(tmp_path):
    interrupted = make_site(tmp_path)
    interrupted.join(START)
    assert train(make_site(tmp_path))["a"][0] == 4
    with pytest.raises(jd.Refused, match="is closed"):
        interrupted.sync(START)


def test_statistics_among_the_weights_have_to_be_declared(tmp_path):
    lines = []
    statistics = {"norm": {"mean": np.zeros(2, np.float32), "var": np.ones(2, np.float32)}}
    with make_site(tmp_path / "named", log=lines.append, stop=lambda: True) as site:
        site.join({"params": START, "batch_stats": statistics})
    assert "weights: params/a, params/b; statistics: batch_stats/norm/mean, batch" in lines[0]
    with pytest.raises(jd.Refused, match=r"like running statistics \(1/norm/var\)"):
        make_site(tmp_path / "tuple").join((START, statistics))
    assert not (tmp_path / "tuple").exists()
    with make_site(tmp_path / "tuple", mutable=[], stop=lambda: True) as site:
        site.join((START, statistics))


ALONE = """
import sys, jax.numpy as jnp, optax, jaxdist as jd
joint = jd.Joint(sys.argv[1], site=0, sites=2, deadline_seconds=0)
site = jd.Site(joint, jd.diloco(optax.identity(), optax.sgd(0.5), period=1), steps=2)
model = site.join(jnp.zeros(2))
assert sys.excepthook is sys.__excepthook__
site.sync(model + 1)
"""


@pytest.mark.medium
@pytest.mark.processes
@pytest.mark.fresh_interpreter
def test_a_script_that_waits_in_vain_asks_for_a_restart(tmp_path):
    command = [sys.executable, "-c", ALONE, tmp_path]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert result.returncode == 75, result.stderr
    assert "site 1 did not come" in result.stderr


UNCLOSED = """
import sys, jax.numpy as jnp, optax, jaxdist as jd
algorithm = jd.streaming_diloco(optax.identity(), optax.sgd(0.5), period=4, fragments=1, delay=2)
joint = jd.Joint(sys.argv[1], site=0, sites=2, mixed_privacy=True)  # It sends without a partner.
site = jd.Site(joint, algorithm, steps=8)
model = site.join(jnp.zeros(2))
for _ in range(3):
    model = site.sync(model + 1)
assert sys.argv[2] == "ends"
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.fresh_interpreter
@pytest.mark.parametrize("ending", [pytest.param("fails", marks=pytest.mark.essential), "ends"])
def test_a_script_exits_although_its_message_waits_for_another_site(tmp_path, ending):
    command = [sys.executable, "-c", UNCLOSED, tmp_path, ending]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120)
    has_left = ending == "ends"
    assert result.returncode == (0 if has_left else 1), result.stderr
    assert ("has ended after 3 of 8 steps" in result.stderr) == has_left
    assert (tmp_path / "returning/0").exists() == has_left
