"""A DataLoader keeps its worker processes, which change no order, resume exactly, and end with the run."""

import contextlib
import os
import signal

import numpy as np
import psutil
import pytest
import runs

import jaxdist as jd
from jaxdist.data.adapters import loader_processes
from jaxdist.tasks import evaluation

pytestmark = [pytest.mark.interop, pytest.mark.medium]


@pytest.fixture(scope="module")
def torch_data():
    return pytest.importorskip("torch.utils.data")


@pytest.fixture
def config(torch_data, tmp_path, monkeypatch):
    import loader_config

    monkeypatch.chdir(tmp_path)
    return loader_config


class ProcessIds:
    """Tells which process loads an example, and logs its index."""

    tag = 0

    def __len__(self):
        return 800

    def __getitem__(self, index):
        with open("indices", "a") as log:
            print(index, file=log)
        if index == 400:
            raise OSError("example 400 is damaged")
        return {"index": index, "pid": os.getpid(), "tag": self.tag}


SETTINGS = {"target": 1.0}


class Targets:
    def __len__(self):
        return 16

    def __getitem__(self, index):
        return {"target": np.float32(SETTINGS["target"])}


def test_the_processes_see_what_the_program_has_set_and_take_a_lambda(torch_data, monkeypatch):
    monkeypatch.setitem(SETTINGS, "target", 5.0)
    loader = torch_data.DataLoader(
        Targets(), 8, num_workers=1, collate_fn=lambda rows: torch_data.default_collate(rows)
    )
    with contextlib.closing(jd.data.from_torch(loader)) as stream:
        np.testing.assert_array_equal(stream.batch(0)["target"], [5.0] * 8)
    (batch,) = loader_processes.iterate(loader_processes.copy_loader(loader, batch_sampler=[[0]]))
    assert batch["target"].tolist() == [5.0]


def test_the_processes_load_only_the_requested_rows_until_they_are_closed(config, torch_data):
    def tag_dataset(number):
        torch_data.get_worker_info().dataset.tag = 7

    loader = torch_data.DataLoader(ProcessIds(), 8, num_workers=2, worker_init_fn=tag_dataset)
    stream = jd.data.from_torch(loader, workers=2)
    batches = [stream.batch(step, workers=[1], examples=slice(2)) for step in range(10, 14)]
    pids = {int(batch["pid"][0, 0]) for batch in batches}
    assert len(pids - {os.getpid()}) == 2
    assert batches[0]["tag"].tolist() == [[7, 7]]
    runs.until(lambda: 8 * 15 + 4 in np.loadtxt("indices"), seconds=10)  # they load ahead

    stream.close()
    assert not any(map(runs.alive, pids))
    assert np.loadtxt("indices").min() == 84
    assert set(np.loadtxt("indices") % 8) == {4, 5}


def test_an_error_of_the_data_set_is_raised_at_its_step_and_skips_no_batch(config, torch_data):
    stream = jd.data.from_torch(torch_data.DataLoader(ProcessIds(), 8, num_workers=2), workers=2)
    pid = int(stream.batch(49)["pid"][0, 0])
    for _ in range(2):
        with pytest.raises(OSError, match="example 400 is damaged"):
            stream.batch(50)
    assert not runs.alive(pid)


@pytest.mark.parametrize("options", [{}, {"drop_last": True}, {"collate_fn": np.cumsum}])
def test_the_order_is_that_without_processes(config, options):
    def read_steps(num_workers):
        loader = config.make_loader(range(44), num_workers=num_workers, **options)
        stream = jd.data.from_torch(loader, workers=2)
        return [stream.batch(step).tolist() for step in (0, 0, *range(12), 3, 1000)]

    assert read_steps(2) == read_steps(0)


def test_augmentations_depend_on_the_seed_the_step_and_the_row_alone(config, torch_data):
    dataset = torch_data.Subset(config.NoisyPoints(), range(4, 20))
    stream = jd.data.from_torch(config.make_loader(dataset), workers=2)
    points = np.stack([stream.batch(step)[0] for step in range(6)])
    assert set(np.rint(44 * points[..., 0]).ravel()) == set(range(4, 20))
    noise = points[..., 1:]
    assert len(np.unique(noise)) == noise.size

    resumed = jd.data.from_torch(config.make_loader(dataset, num_workers=1), workers=2)
    np.testing.assert_array_equal(resumed.batch(5, workers=[1])[0], points[5, 1:])

    one_each = jd.data.from_torch([config.make_loader(dataset, seed=1) for _ in range(2)])
    other_noise = one_each.batch(0)[0][..., 1:]
    assert len(np.union1d(noise, other_noise)) == noise.size + other_noise.size


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.fresh_interpreter
def test_spawned_processes_load_the_same_batches(config):
    def read_step(context):
        loader = config.make_loader(
            config.NoisyPoints(), num_workers=1, multiprocessing_context=context
        )
        return jd.data.from_torch(loader, workers=2).batch(3)[0]

    np.testing.assert_array_equal(read_step("spawn"), read_step("fork"))


def test_a_run_ends_its_processes_and_resumes_exactly(config, tmp_path):
    before = set(psutil.Process().children())
    experiment = config.experiment(12)
    jd.train(experiment, "whole")
    assert set(psutil.Process().children()) <= before

    # The processes of this evaluation outlive the run, and must not keep its folder locked.
    first_half = config.experiment(7, persistent_workers=True)
    jd.train(first_half, "resumed")
    jd.train(config.experiment(12), "resumed")
    whole, resumed = (runs.recorded(tmp_path / name) for name in ("whole", "resumed"))
    assert resumed[-5:] == whole[-5:]
    assert "test/accuracy" in runs.lines(tmp_path / "resumed")[-1]


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.processes
@pytest.mark.parametrize("ending", ["kill", "preemption"])
def test_no_process_outlives_a_run_and_a_preemption_saves(config, tmp_path, ending):
    folder = tmp_path / "run"
    job = runs.start(
        "train",
        config.__file__,
        "--steps",
        "1000000",
        "--workdir",
        str(folder),
        HANG_FILE=str(tmp_path / "hang"),
    )
    try:
        runs.until(lambda: runs.lines(folder), job=job)
        children = [child.pid for child in psutil.Process(job.pid).children(recursive=True)]
        assert len(children) >= 2
        if ending == "kill":
            (tmp_path / "hang").touch()
            runs.until((tmp_path / "hang").read_text, job=job)
            job.kill()
        else:
            os.killpg(job.pid, signal.SIGTERM)
            job.wait(60)
        runs.until(lambda: not any(map(runs.alive, children)), seconds=3)
    finally:
        _, output, errors = runs.ended(job, seconds=5)
    if ending == "preemption":
        assert "DataLoader" not in errors
        assert "saved" in output + errors


def test_an_evaluation_reads_a_shuffling_loader_in_order_to_its_short_end(torch_data):
    loader = torch_data.DataLoader(range(7), 3, shuffle=True, num_workers=1)
    batches = evaluation.batched(loader)
    for _ in range(2):
        assert [batch.tolist() for batch in batches()] == [[0, 1, 2], [3, 4, 5], [6]]
    assert isinstance(loader.sampler, torch_data.RandomSampler)


def test_an_evaluation_counts_every_example_or_is_rejected(torch_data):
    loader = torch_data.DataLoader(range(7), 3, drop_last=True)
    assert [len(batch) for batch in evaluation.batched(loader)()] == [3, 3, 1]
    assert len(loader) == 2
    sampler = torch_data.DistributedSampler(range(8), num_replicas=2, rank=0)
    with pytest.raises(jd.Refused, match="one of 2 parts"):
        evaluation.batched(torch_data.DataLoader(range(8), 3, sampler=sampler))


def test_a_short_last_batch_gets_a_warning_only_if_the_workers_cannot_share_it(torch_data):
    class Shuffler:
        rng = np.random.default_rng(0)

        def __len__(self):
            return 10

        def __iter__(self):
            return iter(self.rng.permutation(10).tolist())

    loader = torch_data.DataLoader(range(10), 8, sampler=Shuffler())
    stream = jd.data.from_torch(loader, workers=2)
    assert [stream.batch(step).shape for step in range(3)] == [(2, 4), (2, 1), (2, 4)]
    with pytest.warns(jd.ResultWarning, match="short last batch may fail at step 1"):
        jd.data.from_torch(loader, workers=4)
