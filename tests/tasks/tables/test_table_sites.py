"""Sites with their own tables fit one encoding, and a site that joins later adopts it."""

import dataclasses
import json
import re
import shlex
from functools import partial

import numpy as np
import optax
import pytest
from support import joint_jobs
from support.source_tree import ROOT

import jaxdist as jd
from jaxdist.cli.main import main
from jaxdist.processes import coordinator
from jaxdist.processes.context import RunContext
from jaxdist.run.config import config_file
from jaxdist.run.entry.train_config import train_config
from jaxdist.run.site_experiment import share_of_site
from jaxdist.run.sites import input_encoding
from jaxdist.sites.folder import presence, summaries
from jaxdist.sites.folder.shared_folder import Shared

AGES = [np.random.default_rng(job).normal(40 + 30 * job, 15, 40).round() for job in range(3)]


def table_of(job, **columns):
    """Site 0 has only healthy patients, and each site has a ward of its own."""
    ill = ["yes" if job and i % 2 else "no" for i in range(40)]
    return {"age": AGES[job].tolist(), "ward": ["a", "bcd"[job]] * 20, "ill": ill, **columns}


def agreed(root, job, table=None, *, jobs=2, deadline=60.0, change=lambda task: task, **options):
    """The task with which a site would train, on all its rows."""
    table = table or table_of(job)
    defaults = {"label": "ill", "test": table, "sites": jobs, "categories": ["ward"]}
    task = jd.tasks.table(table, **(defaults | options))
    joint = jd.Joint(root / "joint", site=job, sites=jobs, deadline_seconds=deadline, min_sites=1)
    algorithm = jd.federated(optax.sgd(0.1), local_steps=1)
    given = {"steps": 1, "workers": task.stream.workers, "joint": joint}
    made = share_of_site(jd.Experiment(algorithm=algorithm, task=change(task), **given))
    config = config_file.Config(made, {}, "", None, {})
    config, _ = input_encoding.agree(joint, config, RunContext(root / str(job)))
    return config.experiment.task


def test_the_encoding_is_that_of_all_rows_and_a_later_site_adopts_it(tmp_path):
    swapped = dict(reversed(table_of(1).items()))
    first, second = joint_jobs.together(
        partial(agreed, tmp_path, 0), partial(agreed, tmp_path, 1, swapped)
    )
    with pytest.warns(UserWarning, match="ward has values .* no category: d"):
        third = agreed(tmp_path, 2, jobs=3)
    ages = np.concatenate(AGES[:2])
    for job, task in enumerate((first, second, third)):
        assert task.meaning == first.meaning
        assert "are those of 80 training rows, pooled" in task.read[1]
        wards = [[1, 0, 0], [0, job == 0, job == 1]] * 20
        want = np.column_stack([(AGES[job] - ages.mean()) / ages.std(), wards])
        np.testing.assert_allclose(task.stream.examples["features"][:40], want, rtol=1e-6)
    assert first.metadata["label"]["classes"] == ["no", "yes"]
    assert [x.name for x in (tmp_path / "joint/inputs").iterdir()] == ["agreed"]


@pytest.mark.parametrize(
    ("columns", "options", "words"),
    [
        (
            {"weight": [*range(40)]},
            {},
            "only the training has the columns weight",
        ),
        ({"age": ["old", "young"] * 20}, {}, "age holds numbers"),
        ({"age": [f"{x} months" for x in AGES[0]]}, {}, "age has the unit .* and months"),
        ({"age": [f"{x} %" for x in AGES[0]]}, {}, "age has the unit"),
        ({}, {"label": "ward"}, r"site 1 predicts another column than this one \(ill or ward\)"),
        ({}, {"workers": 2}, "site 1 has 1 workers and this one 2"),
        ({}, {"missing": ["-999"]}, "site 1 has other marks of missing values"),
        ({}, {"class_weights": True}, "needs the rows of classes of the others"),
        (
            {},
            {"change": lambda x: x._replace(loss_fn=partial(x.loss_fn))},
            "the loss_fn of the table's task",
        ),
    ],
)
def test_a_table_that_does_not_fit_is_rejected_with_the_difference(
    tmp_path, columns, options, words
):
    agreed(tmp_path, 1, table_of(1, age=[f"{x} years" for x in AGES[1]]), deadline=0)
    with pytest.raises(jd.Refused, match=words):
        agreed(tmp_path, 0, table_of(1, **columns), **options)


@pytest.mark.medium
def test_both_sites_hear_that_their_tables_do_not_fit(tmp_path):
    def rejected(job, table):
        with pytest.raises(jd.Refused, match="has the columns weight"):
            agreed(tmp_path, job, table)

    joint_jobs.together(
        partial(rejected, 0, None), partial(rejected, 1, table_of(1, weight=AGES[0]))
    )


def test_the_summary_of_a_site_that_was_killed_is_ignored(tmp_path):
    shared = Shared(tmp_path / "joint")
    joint = jd.Joint(shared.root, site=0, sites=2, deadline_seconds=0)
    summaries.Exchange(shared, dataclasses.replace(joint, site=1)).run_stage("first", "old")
    presence.lock_folder(shared.root, 1).mkdir(parents=True)
    (presence.lock_folder(shared.root, 1) / "lock").touch()
    assert summaries.Exchange(shared, joint).run_stage("first", "new") == {"0": "new"}


@pytest.mark.parametrize(
    ("columns", "words"),
    [
        ({"age": (12 * AGES[1]).tolist()}, "age is about 12 times as large at site 1 as at site 0"),
        ({"cost": (AGES[1] + 200.5).tolist()}, "cost at site 0 do not overlap"),
        ({"age": (1.8 * AGES[1] + 132.5).tolist()}, "age at site 0 do not overlap"),
    ],
)
def test_other_units_are_rejected_unless_they_are_meant(tmp_path, columns, words):
    table = table_of(1, cost=(AGES[1] + 0.5).tolist())
    agreed(tmp_path, 0, table, label="cost", deadline=0)
    larger = {k: 2 * x for k, x in (table | columns).items()}
    with pytest.raises(jd.Refused, match=rf"{words}.*scales_differ=\['{min(columns)}'\]"):
        agreed(tmp_path, 1, larger, label="cost")
    task = agreed(tmp_path, 1, larger, label="cost", scales_differ=[*columns])
    assert task.worker_weights == [80]
    assert (task.stream.batch(0)["weight"] == 1).all()


@pytest.mark.parametrize(
    "codes",
    [([0, 1], [1, 2]), (["alive", "dead"], ["Alive", "Deceased"]), ([*"abcd"], [*"abce"])],
)
def test_sites_that_code_their_classes_differently_are_rejected_unless_they_mean_it(
    tmp_path, codes
):
    def agree(root, **options):
        options |= {"categories": ["ward", "ill"]}
        return joint_jobs.together(
            *(
                partial(agreed, root, i, table_of(i, ill=(codes[i] * 20)[:40]), **options)
                for i in (0, 1)
            )
        )

    with pytest.raises(jd.Refused, match="write them alike, .* classes_differ=True"):
        agree(tmp_path / "by default")
    tasks = agree(tmp_path / "meant", classes_differ=True)
    assert len(tasks[0].metadata["label"]["classes"]) == len(codes[0]) + 1


def test_no_class_and_no_mean_of_one_patient_leaves_a_site(tmp_path):
    table = table_of(1, ill=["rabies", *["flu", "cold", "cough"] * 13])
    table["phone"] = [4915770001234] * 8 + [None] * 32
    test = table_of(2, ill=["flu", "cold"] * 20, phone=table["phone"])
    with pytest.warns(jd.ResultWarning, match="too rare to leave a site are left out: 1"):
        task = agreed(tmp_path, 0, table, categories=["ward", "ill"], deadline=0, test=test)
    sent = (tmp_path / "joint" / summaries.AGREED).read_text()
    assert [word for word in ("rabies", "4915770001234", "flu") if word in sent] == ["flu"]
    assert task.worker_weights == [39]


def test_nothing_leaves_a_site_that_one_patient_has_at_many_visits(tmp_path):
    table = table_of(1, ill=["rabies"] * 8 + ["flu", "cold"] * 16)
    table["patient_id"] = [0] * 8 + [*range(1, 33)]
    table["dose"] = [771234 + visit for visit in range(8)] + [None] * 32
    test = table_of(2, ill=["flu", "cold"] * 20, dose=table["dose"], patient_id=[*range(50, 90)])
    with pytest.warns(jd.ResultWarning, match="too rare to leave a site are left out: 8"):
        agreed(tmp_path, 0, table, categories=["ward", "ill"], deadline=0, test=test)
    sent = (tmp_path / "joint" / summaries.AGREED).read_text()
    assert [word for word in ("rabies", "77123", "flu") if word in sent] == ["flu"]


def test_a_later_site_with_a_new_class_is_rejected(tmp_path):
    agreed(tmp_path, 0, table_of(1), label="ward", deadline=0)
    with pytest.raises(
        jd.Refused, match="ward is none of the classes of the sites that began .* a, c"
    ):
        agreed(tmp_path, 1, table_of(0), label="ward")


def test_a_failed_exchange_leaves_the_folder_usable_and_names_stay_at_the_site(tmp_path):
    with pytest.raises(jd.Refused, match="expected two or more classes"):
        agreed(
            tmp_path, 0, table_of(0, ill=["healthy"] * 40), categories=["ward", "ill"], deadline=0
        )
    table = table_of(1, branch=["Elm", "Oak"] * 20, ward=["Smith", *["a", "b", "c"] * 13])
    task = agreed(tmp_path, 1, table, by="branch", deadline=0)
    assert task.metadata["workers"][2:] == ["Elm", "Oak"]
    sent = (tmp_path / "joint" / summaries.AGREED).read_text()
    assert [word for word in ("Elm", "Smith", "ward") if word in sent] == ["ward"]


def test_an_undeclared_text_is_rejected_before_any_write_with_lines_that_work(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    rows = [f"P{i % 4},w{i % 2},{i % 3 or 'n.d.'},x{i % 2},{i},{i % 2}" for i in range(40)]
    (tmp_path / "a.csv").write_text(
        "\n".join(["owner's name (,ward [no],-dose,note,age,ill", *rows])
    )
    config = str(ROOT / "configs/table.py")
    words = shlex.split("--file a.csv --label ill --drop note --site 0 --sites 2 --folder shared")

    errors = []
    for command in ("check", "train"):
        assert main([command, config, *words]) == 2
        errors.append(re.search("texts leave.*", capsys.readouterr().err)[0])
    assert errors[0] == errors[1]
    assert [x.name for x in tmp_path.iterdir()] == ["a.csv"]

    lines = re.search("write (.*) to leave these columns out, or (.*) to send", errors[0]).groups()
    for line, inputs in zip(lines, (1, 4), strict=True):
        task = config_file.read(config, [*words, *shlex.split(line)]).experiment.task
        assert not task.not_shareable
        assert len(task.metadata["columns"]["described"]) == inputs


def test_no_summary_with_an_undeclared_text_is_sent_and_an_agreed_site_needs_none(tmp_path):
    with pytest.raises(jd.Refused, match=r"write drop=\['ward'\] .* categories=\['ward'\]"):
        agreed(tmp_path, 1, categories=[], deadline=0)
    assert not (tmp_path / "joint/inputs").exists()

    first = agreed(tmp_path, 1, deadline=0)
    assert agreed(tmp_path, 1, categories=[]).meaning == first.meaning


def test_a_label_of_texts_is_declared_and_its_missing_values_stay_missing(tmp_path):
    table = table_of(1, ill=["flu", "gout", "none", "NA"] * 10)
    with pytest.raises(jd.Refused, match=r"write categories=\['ward', 'ill'\] to send the classes"):
        agreed(tmp_path, 1, table, deadline=0)
    with pytest.raises(jd.Refused, match=r"write drop=\['ward'\] categories=\['ill'\] to leave"):
        agreed(tmp_path, 1, table, categories=[], deadline=0)
    assert not (tmp_path / "joint/inputs").exists()

    with pytest.warns(UserWarning, match="rows without ill are left out"):
        task = agreed(tmp_path, 1, table, categories=["ward", "ill"], deadline=0)
    assert task.metadata["label"]["classes"] == ["flu", "gout", "none"]


def test_numbers_do_not_leave_as_the_categories_of_another_site(tmp_path):
    def rejected(job, table, categories):
        with pytest.raises(jd.Refused, match=r"room holds .* categories=\['room'\]"):
            agreed(tmp_path, job, table, categories=categories)

    joint_jobs.together(
        partial(rejected, 0, table_of(0, room=[4711, 4712] * 20), ["ward"]),
        partial(rejected, 1, table_of(1, room=["A1", "B2"] * 20), ["ward", "room"]),
    )


def test_only_declared_texts_are_in_the_summaries(tmp_path):
    table = table_of(
        1,
        age=[f"{x} SECRET" for x in AGES[1]],
        dose=["SECRET mark", 1, 2, 3] * 10,
        smokes=["waar", "onwaar"] * 20,
        SECRET_branch=["SECRET north", "SECRET south"] * 20,
        SECRET_name=["SECRET Ada"] * 40,
    )
    file = tmp_path / "SECRET.csv"
    rows = [table, *zip(*table.values(), strict=True)]
    file.write_text("\n".join(",".join(map(str, row)) for row in rows))
    options = {"by": "SECRET_branch", "drop": ["SECRET_name"], "missing": ["SECRET mark"]}
    first, second = joint_jobs.together(
        partial(agreed, tmp_path, 0, file, test=None, **options),
        partial(agreed, tmp_path, 1, table | {"age": AGES[1]}, test=None, **options),
    )

    sent = (tmp_path / "joint" / summaries.AGREED).read_text()
    assert [word for word in ("SECRET", "waar", '"c"') if word in sent] == ['"c"']
    assert first.meaning == second.meaning
    units = [task.metadata["columns"]["described"][0]["unit"] for task in (first, second)]
    assert units == ["SECRET", ""]


def test_processes_send_only_declared_texts(tmp_path, monkeypatch):
    sent = []

    def gather(name, value):
        sent.append(json.dumps(value))
        other = json.loads(sent[-1].replace("process_0", "process_1"))
        return [json.loads(sent[-1]), other]

    monkeypatch.setattr(coordinator, "rank_and_size", lambda: (0, 2))
    monkeypatch.setattr(coordinator, "all_gather_json", gather)
    file = tmp_path / "SECRET.csv"
    rows = [f"SECRET {i % 2},{i} SECRET,{i % 2}" for i in range(40)]
    file.write_text("\n".join(["patient,dose,ill", *rows]))

    with pytest.raises(jd.Refused, match=r"write drop=\['patient'\]"):
        jd.tasks.table(file, label="ill", files_of_process=True)
    jd.tasks.table(file, label="ill", files_of_process=True, drop=["patient"])
    assert "dose" in "".join(sent)
    assert "SECRET" not in "".join(sent)


def test_a_site_that_dies_within_the_exchange_is_left_out(tmp_path):
    shared, now = Shared(tmp_path), [0.0]

    def exchange(job, deadline):
        joint = jd.Joint(tmp_path, site=job, sites=2, deadline_seconds=deadline)
        return summaries.Exchange(shared, joint, pause=now.append, clock=lambda: 10.0 * len(now))

    exchange(1, 0).run_stage("first", "b")
    survivor = exchange(0, 100)
    assert survivor.run_stage("first", "a") == {"0": "a", "1": "b"}
    with pytest.raises(summaries.Changed):
        survivor.run_stage("second", "c")
    survivor.begin()
    assert [survivor.run_stage(x, "a") for x in ("first", "second")] == [{"0": "a"}] * 2


@pytest.mark.essential
@pytest.mark.slow
def test_the_config_of_tables_trains_one_model_that_is_evaluated_without_the_folder(
    tmp_path, standard_promotion
):
    path = ROOT / "configs/table.py"
    options = "--label ill --steps 20 --workers 1 --sites 2 --drop patient --categories ward"

    def trained(job):
        table = table_of(job, patient=["Ada", "Boris"] * 20)
        rows = [",".join(map(str, row)) for row in zip(*table.values(), strict=True)]
        (file := tmp_path / f"{job}.csv").write_text("\n".join([",".join(table), *rows]))
        words = f"--file {file} --site {job} {options}"
        words += f" --folder {tmp_path / 'joint'} --key-file {tmp_path / 'key'}"
        config = config_file.read(str(path), words.split())
        return lambda: train_config(config, tmp_path / str(job), log=print)

    assert main(["key", str(tmp_path / "key")]) == 0
    joint_jobs.together(trained(0), trained(1))
    assert b"ward" not in (tmp_path / "joint" / summaries.AGREED).read_bytes()
    models = [jd.load_model(tmp_path / job) for job in "01"]
    left, right = (jd.data.tables.predictions(x, [{"age": 55, "ward": "b"}]) for x in models)
    assert left == right
    assert "the loss rises" in (tmp_path / "1/quality/text.txt").read_text()
    (tmp_path / "joint").rename(tmp_path / "gone")
    restored = config_file.read_recorded(tmp_path / "1").experiment.task
    assert json.loads(json.dumps(restored.metadata)) == models[1].metadata
