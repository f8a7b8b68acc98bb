"""A user's function runs in other processes, and gives the batches that it gives in this one."""

import copy
import functools
import os
import random
import signal
import textwrap
import threading

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from support.data_processes import list_processes, use_processes

import jaxdist as jd
from jaxdist.data.parallel import batch_pool, shared_memory
from jaxdist.data.parallel.batch_pool import BatchPool, Plan
from jaxdist.data.parallel.read_ahead import ReadAhead
from jaxdist.run import batch_loading
from jaxdist.run.config import config_module
from jaxdist.utils import host_cores, host_memory
from jaxdist.utils.sent_functions import take_snapshot


def make_indices(count=80, batch_size=5):
    shards = jd.data.split.iid(count, 2, seed=0)
    return jd.data.Stream(np.arange(count), shards, batch_size=batch_size, seed=0)


def make_augment():
    table = np.arange(80 * 3, dtype=np.float32).reshape(80, 3)
    return lambda i, rng: {"x": table[i], "more": (rng.random(2), int(i))}


def make_loader(function):
    """A loader whose job is the numbers of the examples, of which a step has 64."""
    planned = []

    def make_plan(step):
        planned.append(step)
        numbers = np.arange(64 * step, 64 * step + 64)
        return Plan(64, lambda rows: numbers[rows], lambda row: f"number {numbers[row]}")

    loader = ReadAhead(BatchPool(function))
    return lambda step, **options: loader.load(step, make_plan, **options), planned


def test_a_small_job_maps_each_example_here_with_a_generator_of_its_own():
    before = list_processes()
    indices = make_indices()
    stream = jd.data.map_examples(indices, make_augment())
    batches = [stream.batch(step) for step in range(3)]
    for step, batch in enumerate(batches):
        np.testing.assert_array_equal(batch["x"][..., 1], 3 * indices.batch(step) + 1)
        np.testing.assert_array_equal(batch["more"][1], indices.batch(step))
    assert len(np.unique([batch["more"][0] for batch in batches])) == 3 * 10 * 2
    assert (stream.workers, stream.batch_size) == (2, 5)
    assert list_processes() <= before


def test_a_share_of_a_batch_is_mapped_as_among_all():
    stream = jd.data.map_examples(make_indices(), make_augment(), seed=3)
    part = stream.batch(2, workers=[1], examples=slice(1, 4))
    jax.tree.map(lambda x, y: np.testing.assert_array_equal(x, y[[1], 1:4]), part, stream.batch(2))


def test_test_examples_are_mapped_in_order_and_alike_for_any_batch_size():
    def draw(batch_size):
        examples = {"name": ["a", "bb", "ccc"], "label": np.arange(3)}
        batches = jd.data.map_test_examples(
            examples,
            lambda x, rng: len(x["name"]) + x["label"] + rng.random(),
            batch_size=batch_size,
        )
        return np.concatenate([*batches()])

    np.testing.assert_array_equal(np.floor(draw(2)), [1, 3, 5])
    np.testing.assert_array_equal(draw(2), draw(3))


@pytest.mark.parametrize(
    ("function", "message"),
    [(lambda i, rng: np.zeros(i), "pad or crop them"), (lambda i, rng: None, "returns None")],
)
def test_results_that_make_no_batch_are_rejected(function, message):
    with pytest.raises(jd.Refused, match=message):
        jd.data.map_examples(make_indices(), function).batch(0)


@pytest.mark.medium
@pytest.mark.processes
def test_processes_give_the_same_batches_in_any_order(monkeypatch):
    steps = [0, 0, 1, 2, 3, 4, 9, 10, 11, 2]
    here = jd.data.map_examples(make_indices(), make_augment())
    wanted = [here.batch(step) for step in steps]

    use_processes(monkeypatch)
    stream = copy.deepcopy(jd.data.map_examples(make_indices(), make_augment()))
    before = list_processes()
    # All batches are kept, so none may be overwritten by a later one.
    batches = [stream.batch(step) for step in steps]
    assert len(list_processes() - before) == 2
    for batch, reference in zip(batches, wanted, strict=True):
        jax.tree.map(
            lambda x, y: np.testing.assert_array_equal(x, y, strict=True), batch, reference
        )


@pytest.mark.medium
@pytest.mark.processes
def test_only_consecutive_steps_are_read_ahead_into_a_few_reused_buffers(monkeypatch):
    use_processes(monkeypatch)
    load, planned = make_loader(lambda numbers: {"x": numbers})
    load(0)
    assert planned == [0]

    addresses = set()
    for step in range(1, 40):
        batch = load(step, end=40)["x"]
        np.testing.assert_array_equal(batch, np.arange(64) + 64 * step)
        assert planned == list(range(min(step + 5, 40)))
        assert not batch.flags.owndata
        addresses.add(batch.ctypes.data)
    assert len(addresses) <= 10


@pytest.mark.medium
@pytest.mark.processes
@pytest.mark.parametrize("obstacle", ["no buffer", "no memfd", "another shape"])
def test_batches_arrive_without_shared_memory_or_with_new_shapes(monkeypatch, obstacle):
    use_processes(monkeypatch)
    if obstacle == "no buffer":
        monkeypatch.setattr(shared_memory, "MOST_BUFFERS", 1)
    if obstacle == "no memfd":
        monkeypatch.delattr(os, "memfd_create", raising=False)
    period = 128 if obstacle == "another shape" else 1000

    def repeat(numbers):
        return {"x": np.tile(numbers[:, None], 1 + numbers[0] // period)}

    load, _ = make_loader(repeat)
    for step, batch in enumerate([load(step) for step in range(6)]):
        np.testing.assert_array_equal(
            batch["x"], repeat(np.arange(64) + 64 * step)["x"], strict=True
        )


@pytest.mark.medium
@pytest.mark.processes
def test_a_slow_job_with_small_batches_moves_to_processes(monkeypatch):
    monkeypatch.setenv("JAXDIST_DATA_PROCESSES", "2")
    monkeypatch.setattr(batch_pool, "SECONDS_WITHOUT_POOL", 1e-9)
    load, _ = make_loader(lambda numbers: {"by": np.full(len(numbers), os.getpid())})
    assert [os.getpid() in load(step)["by"] for step in range(2)] == [True, False]


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.processes
def test_killed_processes_are_replaced_and_an_example_that_crashes_them_is_named(monkeypatch):
    def crash_at_401(numbers):
        if 401 in numbers:
            os.kill(os.getpid(), signal.SIGKILL)
        return {"x": numbers, "by": np.full(len(numbers), os.getpid())}

    use_processes(monkeypatch)
    load, _ = make_loader(crash_at_401)
    os.kill(load(0)["by"][0], signal.SIGKILL)
    for step in range(1, 6):
        np.testing.assert_array_equal(load(step)["x"], np.arange(64) + 64 * step)
    with pytest.raises(jd.Refused, match="crashes or runs out of memory on number 401"):
        load(6)


@pytest.mark.medium
@pytest.mark.processes
def test_a_function_that_cannot_be_sent_runs_here_with_a_warning(monkeypatch):
    use_processes(monkeypatch)
    lock = threading.Lock()
    load, _ = make_loader(lambda numbers: {"x": numbers + lock.locked()})
    with pytest.warns(UserWarning, match="on one core, because other processes failed .*lock"):
        load(0)
    np.testing.assert_array_equal(load(1)["x"], np.arange(64, 128))


@pytest.mark.medium
@pytest.mark.processes
def test_processes_find_a_function_of_a_config(monkeypatch, tmp_path):
    source = """
        import os
        import numpy as np
        def find_process(numbers):
            return {"by": np.full(len(numbers), os.getpid())}
    """
    (tmp_path / "config.py").write_text(textwrap.dedent(source))
    use_processes(monkeypatch)
    load, _ = make_loader(config_module.load(tmp_path / "config.py").find_process)
    assert os.getpid() not in load(0)["by"]


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.processes
def test_a_run_saves_the_step_before_a_failing_example_and_resumes_exactly(monkeypatch, tmp_path):
    indices = make_indices()
    failing = int(indices.batch(5)[1, 2])
    (tmp_path / "damaged").touch()

    def read(index, rng):
        if index == failing and (tmp_path / "damaged").exists():
            raise OSError("truncated")
        return np.float32(index + rng.random())

    def train(folder):
        task = jd.tasks.Task(
            init=lambda key: jnp.zeros(()),
            loss_fn=lambda mean, batch, key: (jnp.mean((mean - batch) ** 2), {}),
            stream=jd.data.map_examples(indices, read),
        )
        algorithm = jd.all_reduce(optax.sgd(0.1))
        experiment = jd.Experiment(algorithm=algorithm, task=task, steps=8, workers=2, writers=())
        return jd.train(experiment, tmp_path / folder, verbose=False)

    with monkeypatch.context() as patch:
        use_processes(patch)
        with pytest.raises(
            OSError, match=f"truncated\nThe function was given the example {failing}"
        ):
            train("run")
        assert (tmp_path / "run" / "checkpoints" / "5").is_dir()
        (tmp_path / "damaged").unlink()
        resumed = train("run")
    assert resumed.last["loss"] == train("reference").last["loss"]


def test_lists_of_files_and_labels_are_examples(tmp_path):
    examples = {"file": [tmp_path / "a", tmp_path / "bb"], "name": ["c", "dd"], "label": [3, 4]}
    stream = jd.data.map_examples(
        jd.data.Stream(examples, [[1]], batch_size=1, seed=0),
        lambda example, rng: [len(example["file"].name), len(example["name"]), example["label"]],
    )
    assert stream.batch(0).tolist() == [[[2, 2, 4]]]


@pytest.mark.medium
@pytest.mark.processes
def test_global_generators_are_seeded_for_each_example_and_restored(monkeypatch):
    def draw(index, rng):
        return np.array([random.random(), np.random.mtrand.random(), rng.random()])

    states = random.getstate(), np.random.mtrand.get_state()[1].tolist()
    here = jd.data.map_examples(make_indices(), draw).batch(1)
    assert states == (random.getstate(), np.random.mtrand.get_state()[1].tolist())
    assert len(np.unique(here)) == here.size
    use_processes(monkeypatch)
    np.testing.assert_array_equal(jd.data.map_examples(make_indices(), draw).batch(1), here)


@pytest.mark.medium
@pytest.mark.processes
@pytest.mark.parametrize("has_pool", [False, True])
def test_a_generator_of_the_function_itself_gives_one_warning(monkeypatch, has_pool):
    if has_pool:
        use_processes(monkeypatch)
    own = random.Random(0)
    stream = jd.data.map_examples(make_indices(), lambda index, rng: own.random())
    with pytest.warns(jd.ResultWarning, match="a random generator of its own"):
        stream.batch(0)
    stream.batch(0)


def test_a_generator_that_is_seeded_as_the_warning_says_repeats_its_batches():
    own = random.Random()

    def draw(index, rng):
        own.seed(int(rng.integers(2**32)))
        return own.random()

    stream = jd.data.map_examples(make_indices(), draw)
    np.testing.assert_array_equal(stream.batch(3), stream.batch(3))


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.processes
def test_a_changed_variable_reaches_the_processes_at_the_next_start(monkeypatch):
    use_processes(monkeypatch)
    settings = {"scale": 2}
    read_settings = functools.cache(lambda: settings)
    indices = make_indices()
    stream = jd.data.map_examples(indices, lambda index, rng: index * read_settings()["scale"])
    stream.batch(0)
    first_processes = list_processes()
    for scale in (2, 5):
        settings["scale"] = scale
        for step in range(3):
            np.testing.assert_array_equal(stream.batch(step), scale * indices.batch(step))
        assert len(list_processes() - first_processes) == (2 if scale == 5 else 0)


@pytest.mark.medium
@pytest.mark.processes
def test_a_function_that_reads_a_changed_module_runs_here_with_a_warning(monkeypatch):
    use_processes(monkeypatch)
    monkeypatch.setattr(textwrap, "scale", 5, raising=False)
    stream = jd.data.map_examples(make_indices(), lambda index, rng: getattr(textwrap, "scale", 2))
    with pytest.warns(UserWarning, match="they give other results"):
        assert (stream.batch(0) == 5).all()


@pytest.mark.medium
@pytest.mark.processes
def test_processes_map_the_file_of_a_memory_map_themselves(monkeypatch, tmp_path):
    values = np.arange(400 * 4096).reshape(400, 4096)
    np.save(tmp_path / "values.npy", values)
    mapped = np.load(tmp_path / "values.npy", mmap_mode="r")
    view = np.asarray(mapped)[::-2, 7:]

    def read(indices):
        return {"whole": mapped[indices, :2], "view": view[indices, :2]}

    assert take_snapshot(read).size_bytes < 10_000
    use_processes(monkeypatch)
    load, _ = make_loader(read)
    batch = load(1)
    np.testing.assert_array_equal(batch["whole"], values[64:128, :2])
    np.testing.assert_array_equal(batch["view"], values[::-2][64:128, 7:9])


def test_a_function_whose_copies_do_not_fit_in_memory_runs_here_with_a_warning(monkeypatch):
    use_processes(monkeypatch)
    # Half of it holds two processes, but not with their copies.
    monkeypatch.setattr(host_memory, "available_bytes", lambda: 4 * host_cores.PROCESS_BYTES)
    values = np.arange(100_000)
    load, _ = make_loader(lambda indices: {"by": values[indices] * 0 + os.getpid()})
    with pytest.warns(UserWarning, match="on only 1 of the cores, .* 0.0008.* GB"):
        assert os.getpid() in load(0)["by"]


def test_a_pool_fits_into_the_memory_of_its_container(monkeypatch, tmp_path):
    use_processes(monkeypatch)
    (tmp_path / "self").write_text("0::/")
    for name, text in {"max": 300 << 20, "current": 0, "stat": ""}.items():
        (tmp_path / f"memory.{name}").write_text(str(text))
    monkeypatch.setattr(host_memory, "GROUPS", tmp_path)
    monkeypatch.setattr(host_memory, "MEMBERSHIPS", tmp_path / "self")
    load, _ = make_loader(lambda indices: {"by": indices * 0 + os.getpid()})
    with pytest.warns(UserWarning, match="on only 1 of the cores, .*JAXDIST_DATA_PROCESSES=1$"):
        assert os.getpid() in load(0)["by"]


def test_a_run_closes_the_loader_whose_examples_are_mapped(monkeypatch):
    source = jd.data.from_iterable(lambda epoch: [np.arange(4)], workers=2)
    closed = []
    monkeypatch.setattr(type(source), "close", lambda stream: closed.append(stream))
    with batch_loading.close_loaders(jd.data.map_examples(source, make_augment())):
        assert closed == []
    assert closed == [source]


@pytest.mark.medium
@pytest.mark.processes
def test_a_function_that_cannot_be_compared_runs_here(monkeypatch):
    use_processes(monkeypatch)
    monkeypatch.setattr(textwrap, "scale", 5, raising=False)
    generator = np.random.default_rng(0)
    stream = jd.data.map_examples(
        make_indices(), lambda index, rng: getattr(textwrap, "scale", 2) + generator.random()
    )
    with pytest.warns(jd.ResultWarning, match="only one core loads them"):
        assert (stream.batch(0) >= 5).all()
