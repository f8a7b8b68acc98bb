"""Processes that should have the same numbers and have others are refused, unless they only round them."""

import pytest
import runs

pytestmark = [pytest.mark.processes, pytest.mark.slow]

# Each case is one line: a name, and what both processes do.
CASES = {
    "params": 'trainer.init({"b": np.zeros(3), "w": draw(me)})',
    "rounded": 'trainer.init({"b": np.zeros(3), "w": draw(0) * (1 + 1e-6 * me)})',
    "program": "spread.init(lambda: jax.random.normal(jax.random.key(me), (4, 2)))",
    "constant": "spread.init(lambda: jax.random.normal(key, (4, 2)))",
    "evaluated": 'trainer.evaluate(state, lambda params, x: x.sum(), {"x": draw(me)})',
    "guarded": "trainer.step(state, np.ones((2, 3)))",
}
PROGRAM = """
import jax, numpy as np, optax
import jaxdist as jd
from jaxdist.processes import coordinator

coordinator.join()
me = jax.process_index()
draw = lambda seed: np.random.default_rng(seed).normal(size=(4, 50))
loss = lambda params, batch, key: (sum(x.sum() for x in jax.tree.leaves(params)) * batch.mean(), {})
algorithm, key = jd.all_reduce(optax.sgd(0.1)), jax.random.key(me)
trainer = jd.execute(algorithm, loss, workers=2)
spread = jd.execute(algorithm, loss, workers=1, mesh=jax.make_mesh((1, 2), ("worker", "fsdp")))
state = trainer.init({"w": draw(0)})
for name, case in CASES.items():
    try:
        with jax.transfer_guard("disallow" if name == "guarded" else "allow"):
            eval(case)
        print(name, "works", flush=True)
    except jd.Refused as error:
        print(name, error, flush=True)
"""


@pytest.fixture(scope="module")
def heard():
    """What each of two processes says to each case."""
    outputs = runs.together(f"CASES = {CASES}\n{PROGRAM}")
    lines = [dict(line.split(" ", 1) for line in out.splitlines()) for out, _ in outputs]
    assert all(lines[0][name] == lines[1][name] for name in CASES), "all are told the same"
    return lines[0]


@pytest.mark.parametrize(
    ("case", "message"),
    [
        ("params", "params['w'] holds "),
        (
            "program",
            "the function that makes params: number[0] holds 1 in process 1 and 0",
        ),
        ("constant", "the function that makes params: number[0] holds "),
        ("evaluated", "batch['x'] holds "),
    ],
)
def test_numbers_that_differ_are_rejected_by_name(heard, case, message):
    assert heard[case].startswith(message)
    assert "expected the same in every process; draw it with the same seed" in heard[case]


def test_numbers_that_are_rounded_differently_are_taken(heard):
    assert heard["rounded"] == "works"


def test_processes_may_transfer_a_batch_where_jax_rejects_unintended_transfers(heard):
    assert heard["guarded"] == "works"


DATA = """
    import jax

    number = np.float32([3, 3, 9 if jax.process_index() else 4])
    same = jd.tasks.evaluation.mean(lambda params, x: {"mean": x}, number, batch_size=SIZE)

    return jd.Experiment("""


@pytest.mark.parametrize(
    ("batch_size", "steps"), [pytest.param(3, 0, marks=pytest.mark.essential), (2, 10)]
)
def test_differing_evaluation_data_are_rejected_before_they_are_mixed(tmp_path, batch_size, steps):
    """In the first batch before the first step, in others at the first evaluation."""
    config = tmp_path / "unlike.py"
    data = DATA.replace("SIZE", str(batch_size))
    text = runs.SMALL.replace("\n    return jd.Experiment(", data)
    config.write_text(text.replace("evaluations={", 'evaluations={"same": same, '))
    code, _, err = runs.ended(
        runs.launch(str(config), tmp_path / "run", "--steps", "12", restarts=3)
    )
    assert code == 2, err
    assert "the evaluation 'same' has data " in err
    assert len(runs.lines(tmp_path / "run")) <= steps
