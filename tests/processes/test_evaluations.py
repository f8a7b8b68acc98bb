"""Evaluations of a run in two processes: sums, rows and each worker's own examples are those of one."""

import json
from pathlib import Path

import pytest
import runs

from jaxdist.cli import main
from jaxdist.storage.metric_records import MEASURED

pytestmark = [pytest.mark.processes, pytest.mark.slow]

OWN = """
    import jax

    x_of = examples["x"].reshape(workers, -1, 3)
    y_of = examples["y"].reshape(workers, -1)

    def measure(params, batch, key):
        return {"seen": batch["x"] @ params["w"] + params["b"], "y": batch["y"]}

    def compute(rows):
        return {"correlation": float(np.corrcoef(rows["seen"], rows["y"])[0, 1])}

    def error(params, batch):
        return {"error": (batch["x"] @ params["w"] + params["b"] - batch["y"]) ** 2}

    def note(first):
        with open(f"{__file__}_{jax.process_index()}", "a") as file:
            print(int(first), file=file)

    def noted(params, batch):
        jax.debug.callback(note, batch["number"][0])
        return error(params, batch)

    own = {"x": x_of, "y": y_of}
    numbered = {**examples, "number": np.arange(len(examples["x"]), dtype=np.int32)}
    evaluations = {
        "rows": jd.tasks.Evaluation(
            jd.tasks.evaluation.batched(examples, 24), measure, compute, merge="stack", better="higher"
        ),
        "own_rows": jd.tasks.Evaluation(
            jd.tasks.evaluation.batched(own, 9, axis=1), measure, compute, merge="stack",
            better="higher", per_worker=True, every=4,
        ),
        "own": jd.tasks.evaluation.mean(error, own, better="lower", per_worker=True),
        "split": jd.tasks.evaluation.mean(noted, numbered, batch_size=10),
    }

    return jd.Experiment("""


def test_two_processes_measure_what_one_does(tmp_path):
    config = tmp_path / "own.py"
    text = runs.SMALL.replace("\n    return jd.Experiment(", OWN)
    start = text.index("            evaluations={")
    end = text.index("\n", start)
    config.write_text(f"{text[:start]}            evaluations=evaluations,{text[end:]}")
    code, _, err = runs.ended(runs.launch(str(config), tmp_path / "two", "--steps", "12"))
    assert code == 0, err
    # The processes share the batches, and each is measured by one of them.
    batches = [{*Path(f"{config}_{process}").read_text().split()} for process in (0, 1)]
    assert batches == [{"0", "20", "40", "60"}, {"10", "30", "50"}]
    given = ["train", str(config), "--steps", "12", "--workdir", str(tmp_path / "one")]
    assert main.main(given) == 0
    two, single = runs.lines(tmp_path / "two"), runs.lines(tmp_path / "one")
    names = [
        f"{name}/{metric}"
        for name, of in (("rows", "correlation"), ("own_rows", "correlation"), ("own", "error"))
        for metric in (of, f"worst_{of}")
    ]
    assert {*names} < two[-1].keys()
    assert [line["step"] for line in two if names[2] in line] == [4, 8, 12]
    for a, b in zip(two, single, strict=True):
        assert a.keys() - MEASURED == b.keys() - MEASURED
        for name in {*names, "split/error"} & a.keys():
            assert a[name] == pytest.approx(b[name], rel=1e-3), name
    assert "split/error" in two[-1]


UNLIKE = """
    import jax

    def batches():
        for start in range(0, 64 if jax.process_index() else 48, 16):
            yield {name: -x[start : start + 16] for name, x in examples.items()}

    def seen(params, batch, key):
        return {"hits": jnp.sum(batch["x"] @ params["w"] > 0), "count": len(batch["x"])}

    def compute(sums):
        return {"accuracy": sums["hits"] / sums["count"]}

    evaluations = {"test": jd.tasks.Evaluation(batches, seen, compute, better="higher")}

    return jd.Experiment("""


def test_processes_that_read_unlike_numbers_of_batches_are_rejected_and_do_not_hang(tmp_path):
    config = tmp_path / "unlike.py"
    text = runs.SMALL.replace("\n    return jd.Experiment(", UNLIKE)
    start = text.index("            evaluations={")
    end = text.index("\n", start)
    config.write_text(f"{text[:start]}            evaluations=evaluations,{text[end:]}")
    code, _, err = runs.ended(runs.launch(str(config), tmp_path / "run", "--steps", "12"))
    assert code == 2, err
    assert "the evaluation 'test' has 3 batches in process 0 and 4 batches in process 1" in err


SHARES = """
import collections.abc, json
import jax, jax.numpy as jnp, numpy as np, optax
import jaxdist as jd
from jaxdist.processes import coordinator
from jaxdist.run.evaluation.evaluate import Evaluator

coordinator.join()

x = np.random.default_rng(0).normal(size=(38, 4)).astype(np.float32)
loaded = []

class Lazy(collections.abc.Sequence):
    def __len__(self):
        return 5

    def __getitem__(self, number):
        loaded.append(number)
        return x[8 * number : 8 * number + 8]

def check_rows(rows):
    return {"deviation": np.abs(rows - x @ np.ones(4)).max()}

def rows_of(batches):
    return jd.tasks.Evaluation(batches, lambda w, x, key: x @ w, check_rows, merge="stack", better="lower")

evaluations = {"lazy": rows_of(Lazy), "single": rows_of(lambda: [x])}
for shape in SHAPES:
    mesh = jd.make_mesh(tuple(shape.values()), tuple(shape))
    loss = lambda w, x, key: ((x @ w).mean(), {})
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), loss, workers=4, mesh=mesh)
    state = trainer.init(np.ones(4, np.float32))
    evaluator = Evaluator(evaluations, trainer, seed=0, every=1)
    evaluator.rehearse(state)
    loaded.clear()
    print(json.dumps([evaluator.measure(state, list(evaluations)), loaded]), flush=True)
"""


@pytest.mark.essential
def test_each_process_loads_its_share_of_the_batches_and_gets_the_rows_of_all():
    everything = [[0, 1, 2, 3, 4]] * 2
    cases = [
        ({"worker": 4}, [[0, 1, 4], [0, 2, 3]]),  # The first batch tells the shapes to all.
        ({"worker": 2, "examples": 2}, [[0, 2, 4], [0, 1, 3]]),
        ({"worker": 1, "examples": 4}, everything),
    ]
    program = f"SHAPES = {[shape for shape, _ in cases]}\n{SHARES}"
    for process, (out, _) in enumerate(runs.together(program, JAX_NUM_CPU_DEVICES="2")):
        lines = [line for line in out.splitlines() if line.startswith("[{")]  # Gloo prints too.
        for line, (_, expected) in zip(lines, cases, strict=True):
            record, loaded = json.loads(line)
            assert loaded == expected[process]
            assert len(record) == 5
            assert max(record.values()) < 1e-5


DECODED_SHARES = """
import io, json, warnings
import numpy as np, optax
from PIL import Image
import jaxdist as jd
from jaxdist.processes import coordinator
from jaxdist.run.evaluation.evaluate import Evaluator

coordinator.join()
warnings.filterwarnings("ignore", ".* is left out")
Image.new("RGB", (4, 4)).save(file := io.BytesIO(), "png")
loaded = set()

class Photographs:
    def __len__(self):
        return 13

    def __getitems__(self, rows):
        loaded.update(row // 2 for row in rows)
        return [{"image": b"" if row in DAMAGED else file.getvalue(), "label": row} for row in rows]

def load(row, rng):
    loaded.add(int(row) // 2)
    return {"label": row}

def keep_labels(rows):
    labels[:] = rows.tolist()
    return {"count": len(rows)}

trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), lambda w, x, key: (w, {}), workers=2)
for batches in (
    jd.data.photographs.central_batches(Photographs(), side=2, batch_size=2),
    jd.data.map_test_examples(np.arange(13, dtype=np.int32), load, batch_size=2),
):
    test = jd.tasks.Evaluation(batches, lambda w, batch, key: batch["label"], keep_labels, merge="stack")
    labels = []
    evaluator = Evaluator({"test": test}, trainer, seed=0, every=1)
    loaded.clear()
    evaluator.measure(trainer.init(0.0), ["test"])
    print(json.dumps({"labels": labels, "loaded": sorted(loaded)}), flush=True)
"""


@pytest.mark.essential
def test_each_process_decodes_its_share_also_if_whole_batches_are_damaged():
    damaged = [0, 1, 6, 7, 9]  # Batch 1 takes the place of batch 0, which all processes need.
    intact = [row for row in range(13) if row not in damaged]
    outputs = runs.together(f"DAMAGED = {damaged}\n{DECODED_SHARES}", JAX_NUM_CPU_DEVICES="1")
    for (out, _), share in zip(outputs, [{2, 4, 6}, {1, 3, 5}], strict=True):
        photographs, mapped = [json.loads(x) for x in out.splitlines() if x.startswith("{")]
        assert photographs == {"labels": intact, "loaded": sorted({0, 1} | share)}
        assert mapped == {"labels": list(range(13)), "loaded": sorted({0} | share)}
