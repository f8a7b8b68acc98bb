"""A head for each branch of a table, and for a new one."""

import numpy as np
import pytest
import runs
from safetensors.numpy import load_file

import jaxdist as jd
from jaxdist.cli import export
from jaxdist.run.config import config_file


def written(path, branches, *, words=("no", "yes")):
    """A table in which each branch says yes from another value of x on."""
    draw, lines = np.random.default_rng(0), ["branch,x,bad"]
    for name, limit in branches.items():
        lines += [f"{name},{x:.3f},{words[int(x > limit)]}" for x in draw.uniform(-2, 2, 150)]
    path.write_text("\n".join(lines))
    return str(path)


def trained(folder, *options):
    words = ["--label", "bad", "--learning-rate", "0.5", "--steps", "100", *options]
    made = config_file.read(str(runs.CONFIGS / "table.py"), words).experiment
    return jd.train(made, folder, log=lambda line: None).last


def answers(model):
    return [
        row["bad"] for row in jd.data.tables.predictions(model, [{"x": x} for x in (-1.8, 0, 1.8)])
    ]


@pytest.mark.slow
@pytest.mark.parametrize("hidden", [(), pytest.param(("--hidden", "8"), marks=pytest.mark.slow)])
def test_each_branch_has_its_head_and_a_new_one_gets_one(tmp_path, standard_promotion, hidden):
    file, run = written(tmp_path / "old.csv", {"north": -1, "south": 1}), tmp_path / "run"
    last = trained(run, "--file", file, "--by", "branch", "--personal", *hidden)
    assert last["test/auc"] > 0.98
    assert answers(jd.load_model(run, worker="north")) == ["no", "yes", "yes"]
    south = jd.load_model(run, worker=1)
    assert answers(south) == ["no", "no", "yes"]
    export.run(run, to=tmp_path / "south.safetensors", worker="south")
    name = f"Dense_{len(hidden) // 2}"
    exported = [
        x
        for key, x in load_file(tmp_path / "south.safetensors").items()
        if name in key and "bias" in key
    ]
    np.testing.assert_array_equal(exported, [south.params[name]["bias"]])
    with pytest.raises(jd.Refused, match=r"from 0 to 1, or one of \['north', 'south'\]"):
        jd.load_model(run, worker="east")

    new = written(tmp_path / "new.csv", {"east": 0.8})
    trained(tmp_path / "east", "--file", new, "--head-for", str(run), "--steps", "40")
    east = jd.load_model(tmp_path / "east")
    assert answers(east) == ["no", "no", "yes"]
    assert east.metadata["columns"] == south.metadata["columns"]
    np.testing.assert_array_equal(*(x.params["Dense_0"]["kernel"] for x in (east, south)))
    with pytest.raises(jd.Refused, match="not a run with personal parameters"):
        jd.load_model(tmp_path / "east", worker=0)
    other = written(tmp_path / "other.csv", {"west": 0}, words=("good", "poor"))
    with pytest.raises(
        jd.Refused, match="other.csv.* bad is none of the classes of the trained model, no, yes"
    ):
        trained(tmp_path / "west", "--file", other, "--head-for", str(run))


def test_heads_need_workers_with_rows_of_their_own():
    with pytest.raises(jd.Refused, match='write by="branch"'):
        jd.tasks.table({"x": [1.0, 2.0] * 9, "y": [0, 1] * 9}, label="y", personal=True)
