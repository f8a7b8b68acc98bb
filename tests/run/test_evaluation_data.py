"""A new run checks the data of its evaluations before anything is compiled."""

import dataclasses
from functools import partial

import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.run.checks.evaluation_data import check_evaluation_data
from jaxdist.run.checks.task import check_start
from jaxdist.run.experiment import trainer_of

pytestmark = pytest.mark.filterwarnings("error::jaxdist.ResultWarning")


def make_examples(start=100, stop=140):
    numbers = np.arange(start, stop, dtype=np.int32)
    return {"x": numbers.astype(np.float32), "label": numbers % 3}


def make_experiment(examples, *, name="test", check=None, training=None):
    """An experiment that trains on the first 100 of 140 examples."""
    evaluation = jd.tasks.evaluation.mean(
        lambda _, batch: {"x": batch["x"]}, examples, batch_size=8
    )
    shards = jd.data.split.iid(100, 2, seed=0)
    task = jd.tasks.Task(
        init=lambda key: np.zeros((), np.float32),
        loss_fn=lambda params, batch, key: ((params * batch["x"]).mean(), {}),
        stream=jd.data.Stream(training or make_examples(0, 140), shards, batch_size=4, seed=0),
        evaluations={name: evaluation},
        check=check,
    )
    algorithm = jd.all_reduce(optax.sgd(0.1))
    return jd.Experiment(algorithm=algorithm, task=task, steps=1, workers=2)


def start_run(examples, *, is_private=False, **options):
    experiment = make_experiment(examples, **options)
    checked = check_start(experiment.task, trainer_of(experiment), seed=0)
    check_evaluation_data(experiment.task, checked, is_private=is_private)


def test_hidden_labels_are_rejected_in_arrays_and_in_batches():
    hidden = {**make_examples(), "label": np.full(40, -1, np.int32)}
    for examples in (hidden, lambda: [hidden]):
        with pytest.raises(jd.Refused, match="'test' has only -1 in 'label'"):
            start_run(examples)


def test_missing_values_are_accepted_if_a_later_training_batch_has_some_too():
    examples = make_examples()
    examples["x"][-1] = np.nan
    with pytest.raises(jd.Refused, match="holds nan"):
        start_run(examples)

    training = make_examples(0, 140)
    training["x"][7] = np.nan
    assert np.isfinite(make_experiment(examples, training=training).task.stream.batch(0)["x"]).all()
    start_run(examples, training=training)


def test_examples_that_the_training_masks_are_no_overlap():
    training = {**make_examples(0, 140), "mask": np.arange(140) < 80}
    start_run(make_examples(80, 140), training=training)
    with pytest.raises(jd.Refused, match="at least 10 examples"):
        start_run(make_examples(70, 140), training=training)


def test_a_placeholder_for_damaged_examples_is_no_overlap():
    examples = make_examples()
    examples["x"][:12] = 0
    start_run(examples)


@pytest.mark.parametrize(("key", "value"), [("x", np.nan), ("label", 3), ("label", -1)])
def test_a_bad_value_in_the_last_batch_is_rejected_unless_it_is_padding(key, value):
    examples = make_examples()
    examples[key][-1] = value
    check = partial(jd.data.check_batch, classes=3)
    with pytest.raises(jd.Refused, match=f"'test' fail the check .*{key}.* holds {value}"):
        start_run(examples, check=check)
    start_run({**examples, "weight": np.arange(40) < 39}, check=check)


def test_the_check_of_a_user_gets_evaluation_data_in_the_shape_of_a_training_batch():
    def check(batch):
        assert batch["x"].shape == (2, 4)
        if batch["x"].max() >= 100:
            raise jd.Refused("x is not scaled")

    with pytest.raises(jd.Refused, match="x is not scaled"):
        start_run(make_examples(), check=check)
    start_run(make_examples(), check=lambda batch: None)


def test_a_few_copies_in_a_large_test_set_get_only_a_warning():
    with pytest.warns(jd.ResultWarning, match="30 examples of the evaluation 'test' are also in"):
        start_run(make_examples(70, 3200))


def test_only_held_out_examples_that_are_trained_on_are_rejected():
    with pytest.raises(jd.Refused, match="10 examples of the evaluation 'test' are also in"):
        start_run(make_examples(90, 140))
    start_run(make_examples(100, 140))
    for name in ("train", "eval_training", "trainset_eval"):
        start_run(make_examples(90, 140), name=name)
    start_run(make_examples(90, 140), is_private=True)


@pytest.mark.interop
@pytest.mark.medium
def test_loaders_that_share_examples_of_a_data_set_are_rejected():
    data = pytest.importorskip("torch.utils.data")
    dataset = [{"x": np.float32([x, 1]), "label": np.int32(x % 2)} for x in range(40)]

    def start(test_set):
        loader = data.DataLoader(test_set, 5, shuffle=True)
        experiment = make_experiment(make_examples())
        task = experiment.task._replace(
            stream=jd.data.from_torch(
                data.DataLoader(data.Subset(dataset, range(30)), 4), workers=2
            ),
            evaluations={"test": jd.tasks.evaluation.accuracy(lambda _, batch: batch["x"], loader)},
        )
        checked = check_start(task, trainer_of(experiment), seed=0)
        check_evaluation_data(task, checked, is_private=False)

    start(data.Subset(dataset, range(30, 40)))
    for test_set, shared in ((data.Subset(dataset, range(25, 40)), 5), (dataset, 30)):
        with pytest.raises(jd.Refused, match=f"at least {shared} examples of the evaluation"):
            start(test_set)


@pytest.mark.interop
@pytest.mark.medium
def test_equal_rows_in_two_sets_of_tensors_are_rejected():
    torch = pytest.importorskip("torch")
    rows = torch.arange(80.0).reshape(40, 2)

    def make_loader(rows):
        labels = torch.zeros(len(rows), dtype=torch.int32)
        return torch.utils.data.DataLoader(torch.utils.data.TensorDataset(rows.clone(), labels), 4)

    def start(test_rows):
        experiment = make_experiment(make_examples())
        test = jd.tasks.evaluation.accuracy(lambda _, x: x[0], make_loader(test_rows), label=1)
        task = jd.tasks.Task(
            init=experiment.task.init,
            loss_fn=lambda w, batch, key: ((w * batch[0]).mean(), {}),
            stream=jd.data.from_torch(make_loader(rows[:28]), workers=2),
            evaluations={"test": test},
        )
        checked = check_start(task, trainer_of(dataclasses.replace(experiment, task=task)), seed=0)
        check_evaluation_data(task, checked, is_private=False)

    start(rows[28:])
    with pytest.raises(jd.Refused, match="at least 8 examples of the evaluation"):
        start(rows[20:])


def train_on_loader(folder, training_rows, test_rows, *, steps_per_call=1):
    """Trains for three epochs on an iterable that reshuffles, and evaluates on another."""

    def read_epoch(epoch):
        rows = np.random.default_rng(epoch).permutation(training_rows)
        return [{"x": batch} for batch in rows.reshape(-1, 20, *rows.shape[1:])]

    def read_test_batches():
        # Neither another precision nor further small arrays hide a copy.
        batches = np.split(test_rows.astype(np.float64), 2)
        return ({"x": batch, "index": np.arange(len(batch))} for batch in batches)

    evaluation = jd.tasks.evaluation.mean(lambda _, x: {"x": x["x"][:, 0]}, read_test_batches)
    task = jd.tasks.Task(
        init=lambda key: np.zeros((), np.float32),
        loss_fn=lambda params, batch, key: ((params * batch["x"]).mean(), {}),
        stream=jd.data.from_iterable(read_epoch, workers=2),
        evaluations={"test": evaluation},
    )
    experiment = jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(0.1)),
        task=task,
        steps=3 * len(training_rows) // 20,
        workers=2,
        evaluate_every=12,
        steps_per_call=steps_per_call,
        writers=(),
    )
    jd.train(experiment, folder, verbose=False)


@pytest.mark.medium
@pytest.mark.parametrize("steps_per_call", [1, 2])
def test_examples_that_any_two_loaders_share_are_rejected_at_the_first_evaluation(
    tmp_path, steps_per_call
):
    rows = np.random.default_rng(0).normal(size=(200, 3000)).astype(np.float32)
    with pytest.raises(jd.Refused, match="at least 20 examples of the evaluation"):
        train_on_loader(tmp_path, rows[:160], rows[140:], steps_per_call=steps_per_call)
    assert jd.checkpoint.steps(tmp_path / "checkpoints") == [12]


@pytest.mark.medium
def test_an_overlap_that_the_last_evaluation_has_found_is_rejected_at_each_start(tmp_path):
    rows = np.random.default_rng(0).normal(size=(100, 30)).astype(np.float32)
    for _ in range(2):
        with pytest.raises(jd.Refused, match="examples of the evaluation 'test' are also in"):
            train_on_loader(tmp_path, rows[:80], rows[40:])
        assert jd.checkpoint.steps(tmp_path / "checkpoints") == [12]


@pytest.mark.medium
def test_a_few_examples_that_two_loaders_share_get_one_warning(tmp_path):
    rows = np.random.default_rng(0).normal(size=(2300, 30)).astype(np.float32)
    with pytest.warns(jd.ResultWarning, match="at least 20 examples of the evaluation") as caught:
        train_on_loader(tmp_path, rows[:160], rows[140:])
    assert len(caught) == 1


@pytest.mark.medium
@pytest.mark.parametrize("values", [2, 14, 10**6])
def test_examples_of_loaders_that_are_equal_by_chance_get_no_warning(tmp_path, values):
    rows = np.random.default_rng(0).integers(values, size=(200, 2)).astype(np.float32)
    train_on_loader(tmp_path, rows[:160], rows[160:])


@pytest.mark.interop
@pytest.mark.medium
@pytest.mark.parametrize("attribute", ["samples", "data"])
def test_two_views_of_the_same_images_are_rejected_whatever_their_transforms(attribute, tmp_path):
    data = pytest.importorskip("torch.utils.data")
    (tmp_path / "0.jpg").touch()
    stored = {
        "samples": [(f"{tmp_path}/{number}.jpg", 0) for number in range(40)],
        "data": np.arange(160).reshape(40, 2, 2),
    }

    class Photos:
        def __init__(self, brightness):
            self.brightness = brightness
            setattr(self, attribute, stored[attribute])

        def __len__(self):
            return 40

        def __getitem__(self, index):
            return {"x": np.float32([index, self.brightness]), "label": np.int32(index % 2)}

    def start(test_indices):
        experiment = make_experiment(make_examples())
        training = data.DataLoader(data.Subset(Photos(1), range(30)), 4)
        test = data.DataLoader(data.Subset(Photos(2), test_indices), 5)
        task = experiment.task._replace(
            stream=jd.data.from_torch(training, workers=2),
            evaluations={"test": jd.tasks.evaluation.accuracy(lambda _, batch: batch["x"], test)},
        )
        checked = check_start(task, trainer_of(experiment), seed=0)
        check_evaluation_data(task, checked, is_private=False)

    start(range(30, 40))
    with pytest.raises(jd.Refused, match="at least 10 examples of the evaluation"):
        start(range(20, 40))


def start_on_datasets(training_set, test_set):
    data = pytest.importorskip("torch.utils.data")
    experiment = make_experiment(make_examples())
    test = data.DataLoader(test_set, 5)
    task = experiment.task._replace(
        stream=jd.data.from_torch(data.DataLoader(training_set, 4), workers=2),
        evaluations={"test": jd.tasks.evaluation.accuracy(lambda _, batch: batch["x"], test)},
    )
    checked = check_start(task, trainer_of(experiment), seed=0)
    check_evaluation_data(task, checked, is_private=False)


@pytest.mark.interop
@pytest.mark.medium
def test_a_transform_of_a_hugging_face_data_set_does_not_hide_an_overlap():
    datasets = pytest.importorskip("datasets")
    rows = [
        {"x": [i, 0.5], "image": {"bytes": b"a", "path": None}, "label": i % 2} for i in range(40)
    ]
    table = datasets.Dataset.from_list(rows).shuffle(seed=0)

    def select(indices, brightness):
        return table.select(indices).with_transform(
            lambda batch: {"x": brightness * np.float32(batch["x"]), "label": batch["label"]}
        )

    training_set = select(range(30), 2)
    start_on_datasets(training_set, select(range(30, 40), 1))
    with pytest.raises(jd.Refused, match="at least 10 examples of the evaluation"):
        start_on_datasets(training_set, select(range(20, 40), 1))
    assert training_set[0]["x"][1] == 1


@pytest.mark.interop
@pytest.mark.medium
def test_file_names_in_a_data_frame_are_compared_with_their_folder(tmp_path):
    pandas = pytest.importorskip("pandas")

    class Photos:
        def __init__(self, folder, numbers):
            self.folder = tmp_path / folder
            self.frame = pandas.DataFrame(
                {"label": 0, "file": [f"{n}.jpg" for n in numbers]}, numbers
            )
            self.folder.mkdir(exist_ok=True)
            for name in self.frame["file"]:
                (self.folder / name).touch()

        def __len__(self):
            return len(self.frame)

        def __getitem__(self, index):
            return {"x": np.float32([index, len(self)]), "label": np.int32(index % 2)}

    training_set = Photos("train", range(30))
    start_on_datasets(training_set, Photos("train", range(30, 40)))
    start_on_datasets(training_set, Photos("test", range(20)))
    with pytest.raises(jd.Refused, match="at least 10 examples of the evaluation"):
        start_on_datasets(training_set, Photos("train", range(20, 40)))


def test_unknown_ids_are_no_hidden_labels():
    training = make_examples(0, 140) | {"user": np.arange(140, dtype=np.int32)}
    examples = make_examples()
    examples["user"] = np.full(len(examples["x"]), -1, np.int32)
    start_run(examples, training=training)
