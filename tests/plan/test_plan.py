"""Predicted step times: the formulas, what hides, what is refused, and the page of errors."""

import json
import pathlib
import runpy

import jax
import jax.numpy as jnp
import optax
import pytest

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.plan import chips, costs, predict
from jaxdist.plan.roofline import Operation

ROOT = pathlib.Path(__file__).parents[2]
PARAMS = jax.ShapeDtypeStruct((25_000_000,), jnp.float32)


def predicted(algorithm, workers, *, target="v5e:16x16", flops=1e12, **options):
    return predict.predict(
        algorithm, PARAMS, costs.lay_out(target, workers), flops=flops, **options
    )


def shift(workers, by):
    return [((i - by) % workers,) for i in range(workers)]


def test_an_all_reduce_in_a_slice_runs_at_the_bandwidth_that_is_specified_for_a_pod():
    seconds = costs.all_reduce_seconds(costs.lay_out("v5e:16x16", 256), 1e10)
    # 51.2 TB/s a pod: every chip sends and hears 2 (W - 1) / W of the bytes at 200 GB/s.
    assert seconds == pytest.approx(2 * 255 / 256 * 1e10 / (51.2e12 / 256), rel=1e-3)


@pytest.mark.parametrize(
    ("target", "links"),
    [("v5e:4x4", 2), ("v6e:8x16", 3), ("v5p:2x4x4", 3), ("v5p:4x4x8", 6), ("v5p:2x2x1", 2)],
)
def test_an_axis_without_wraparound_has_half_the_bandwidth(target, links):
    workers = costs.planned_target(target).slice_chips
    layout = costs.lay_out(target, workers)
    sent, rate = 2 * (workers - 1) / workers * 1e12, layout.chip.inside.bytes_per_second
    assert costs.all_reduce_seconds(layout, 1e12) == pytest.approx(sent / links / rate, rel=1e-4)


@pytest.mark.parametrize("target", ["v5e:2x4", "v5e:4x4", "v5e:16x16", "v5p:4x4x4"])
@pytest.mark.parametrize("by", [1, -1])
def test_a_ring_sends_one_message_over_each_of_its_links(target, by):
    workers = costs.planned_target(target).slice_chips
    layout = costs.lay_out(target, workers)
    seconds = costs.neighbors_seconds(layout, shift(workers, by), 1e9)
    assert seconds == pytest.approx(1e-6 + 1e9 / layout.chip.inside.bytes_per_second)


def test_a_message_shares_the_links_with_those_that_pass():
    def seconds(chips, by):
        return costs.neighbors_seconds(
            costs.lay_out(f"v5e:1x{chips}", chips), shift(chips, by), 1e9
        )

    assert seconds(16, 4) == pytest.approx(4e-6 + 4 * 1e9 / 5e10)
    assert seconds(16, 13) == pytest.approx(3e-6 + 3 * 1e9 / 5e10)  # the other way around
    assert seconds(8, 3) == pytest.approx(5e-6 + 3 * 1e9 / 5e10)  # three go back along the line


def test_a_chip_of_tpu7x_is_two_devices():
    layout = costs.lay_out("tpu7x:2x2x1", 8)
    assert (layout.slices, layout.chip.host.chips) == (1, 8)
    assert (2 * layout.chip.peak, 2 * layout.chip.memory_bytes) == (2307e12, 192 * 2**30)


def test_traffic_between_slices_takes_the_other_network():
    inside = costs.neighbors_seconds(costs.lay_out("v5e:16x16", 256), shift(256, 1), 1e9)
    across = costs.neighbors_seconds(costs.lay_out("v5e:16x16", 512), shift(512, 1), 1e9)
    assert across == pytest.approx(5e-5 + 1e9 / 3.125e9)
    assert across > 10 * inside
    both = [predicted(jd.all_reduce(optax.sgd(0.1)), W) for W in (256, 512)]
    slower = both[1].exchange_seconds - both[0].exchange_seconds
    # Each of 256 chips carries its part of the ring between two slices.
    assert slower == pytest.approx(2 * (5e-5 + 1e8 / 256 / 2 / 3.125e9), rel=1e-3)


def test_the_cost_of_a_method_follows_its_bytes_and_period():
    often, seldom = (predicted(jd.local_sgd(optax.sgd(0.1), period=p), 64) for p in (1, 10))
    assert often.bytes == 10 * seldom.bytes == 1e8
    assert often.exchange_seconds == pytest.approx(10 * seldom.exchange_seconds)
    assert often.efficiency < seldom.efficiency < 1
    assert predicted(jd.all_reduce(optax.sgd(0.1)), 64).step_seconds == often.step_seconds
    late = predicted(jd.local_sgd(optax.sgd(0.1), period=10, start=1000), 64)
    assert late.step_seconds == seldom.step_seconds  # once it has started
    assert predicted(jd.all_reduce(optax.sgd(0.1)), 1).efficiency == 1


def test_an_exchange_is_hidden_where_the_program_can_hide_it():
    optimizer, ring = optax.sgd(0.1), jd.topology.ring(64)
    varying = jd.topology.one_peer_exponential(64)
    after, beside = (
        predicted(jd.gossip(optimizer, ring, order=order), 64)
        for order in ("adapt_then_combine", "combine_while_adapt")
    )
    assert after.step_seconds == after.compute_seconds + after.exchange_seconds
    assert beside.step_seconds == max(beside.compute_seconds, beside.exchange_seconds)
    turns = jd.gossip(optimizer, varying, order="combine_while_adapt")
    waited, hidden = (
        predicted(turns, 64, flops=1e13, overlap=overlap) for overlap in (False, True)
    )
    assert waited.step_seconds == pytest.approx(waited.compute_seconds + waited.exchange_seconds)
    assert hidden.step_seconds == pytest.approx(waited.compute_seconds)
    fragments = {"p": PARAMS, "q": PARAMS}
    late = jd.streaming_diloco(optimizer, optimizer, period=4, fragments=2, delay=1)
    layout = costs.lay_out("v5e:16x16", 64)
    waited, hidden = (
        predict.predict(late, fragments, layout, flops=1e12, overlap=overlap)
        for overlap in (False, True)
    )
    assert waited.bytes == 1e8 / 2  # a fragment of 100 MB every other step
    assert waited.step_seconds == pytest.approx(waited.compute_seconds + waited.exchange_seconds)
    assert hidden.step_seconds == pytest.approx(waited.compute_seconds)


def test_many_chips_of_a_worker_share_its_work_and_its_bytes():
    algorithm = jd.all_reduce(optax.sgd(0.1))
    whole = predict.predict(algorithm, PARAMS, costs.lay_out("v5e:16x16", 4, chips=64), flops=1e12)
    alone = predict.predict(algorithm, PARAMS, costs.lay_out("v5e:16x16", 4), flops=1e12)
    assert whole.compute_seconds == pytest.approx(alone.compute_seconds / 64)
    assert whole.exchange_seconds < alone.exchange_seconds / 30


def test_computing_takes_its_operations_at_the_part_of_the_peak_that_is_reached():
    whole, half = (
        predicted(jd.all_reduce(optax.sgd(0.1)), 4, utilisation=part) for part in (1.0, 0.5)
    )
    assert whole.compute_seconds == pytest.approx(1e12 / 197e12)
    assert half.compute_seconds == pytest.approx(2 * whole.compute_seconds)
    assert half.exchange_seconds == whole.exchange_seconds
    usual = predicted(jd.all_reduce(optax.sgd(0.1)), 4)
    assert usual.compute_seconds == pytest.approx(whole.compute_seconds / predict.UTILISATION)


def test_computing_waits_for_the_memory_where_that_is_slower():
    algorithm = jd.all_reduce(optax.sgd(0.1))
    work = [Operation(0.4 * 197e12, 819e6), Operation(0, 819e9)]
    for count in (1, 4):
        layout = costs.lay_out("v5e:4x4", 4, chips=count)
        step = predict.predict(algorithm, PARAMS, layout, flops=0.4 * 197e12, operations=work)
        assert step.compute_seconds == pytest.approx((1 + 1) / count)


def test_operations_are_those_of_the_products():
    def loss(params, batch, key):
        for w in params:
            batch = jax.nn.relu(batch @ w)
        return jnp.mean(batch**2), {}

    flops = predict.gradient_cost(loss, [jnp.zeros((64, 64))] * 3, jnp.zeros((32, 64))).flops
    assert flops == (3 + 3 + 2) * 2 * 32 * 64 * 64  # the data's own gradient is not taken


@pytest.mark.parametrize(
    ("target", "workers", "chips", "message"),
    [
        ("v9:4x4", 4, 1, "v5e:16x16"),
        ("v5e", 4, 1, "v5e:16x16"),
        ("v5e:16x16", 300, 1, "write 512"),
        ("v5e:16x16", 64, 3, "chips_per_worker=3"),
    ],
)
def test_an_impossible_layout_is_rejected(target, workers, chips, message):
    with pytest.raises(ValueError, match=message):
        costs.lay_out(target, workers, chips=chips)


def test_a_method_with_a_clock_is_rejected():
    with pytest.raises(ValueError, match="simulate it with jd.execute"):
        predicted(jd.downpour(optax.sgd(0.1), clock=jd.clock.constant(4)), 4)


@pytest.mark.medium
def test_the_command_says_that_it_predicts(tmp_path, capsys):
    file, picture = tmp_path / "plan.json", tmp_path / "plan.png"
    config = str(ROOT / "configs" / "digits_gossip.py")
    given = ["plan", config, "--target", "v5p:4x4x4", "--workers", "16,2048", "--batch-size", "16"]
    assert main.main([*given, "--json", str(file), "--picture", str(picture)]) == 0
    output = capsys.readouterr().out
    assert "a PREDICTION by a model, not a measurement" in output
    assert "this config with 2048 workers" in output
    assert "The input, memory and checkpoints of this config" in output
    assert "or 2765 GB/s of memory" in output
    (needed,) = json.loads(file.read_text())["jobs"]
    assert (needed["workers"], needed["hosts"]) == (16, 4)
    rows = json.loads(file.read_text())["rows"]
    expected = {(method, workers) for method in predict.METHODS for workers in (16, 2048)}
    assert {(row["method"], row["workers"]) for row in rows} == {*expected, ("this config", 16)}
    assert all(0 < row["efficiency"] <= 1 for row in rows)
    computing = json.loads(file.read_text())["flops"] / (predict.UTILISATION * 459e12)
    assert all(
        row["compute_seconds"] > computing for row in rows
    )  # such a small model waits for memory
    assert picture.stat().st_size > 1000
    assert main.main(["plan", config, "--workers", "many"]) == 2
    assert main.main(["plan", config, "--utilisation", "2"]) == 2


@pytest.mark.medium
def test_the_command_rejects_what_it_does_not_model(tmp_path, capsys, standard_promotion):
    config = tmp_path / "private.py"
    config.write_text(
        "import optax, jaxdist as jd\n"
        "def experiment():\n"
        "    privacy = jd.DPSGD(epsilon=3.0, delta=1e-5, clip_norm=1.0, ledger='none')\n"
        "    algorithm = jd.all_reduce(optax.sgd(0.1))\n"
        "    return jd.Experiment(algorithm=algorithm, task=jd.tasks.digits(), steps=2, privacy=privacy)\n"
    )
    assert main.main(["plan", str(config)]) == 2
    assert "plan does not model differential privacy" in capsys.readouterr().err


def test_the_page_ends_with_what_the_benchmark_prints(capsys):
    runpy.run_path(
        str(ROOT / "benchmarks/accelerators/plan_against_published.py"), run_name="__main__"
    )
    page = (ROOT / "docs/reference/plan_reference.md").read_text()
    _, header, rest = page.partition("| published run |")
    assert capsys.readouterr().out == header + rest != ""


@pytest.mark.parametrize(
    ("kind", "teraflops"),
    [
        ("NVIDIA H100 80GB HBM3", 989),
        ("NVIDIA H100 PCIe", 756),
        ("NVIDIA H100 NVL", 835),
        ("NVIDIA H200", 989),
        ("NVIDIA H200 NVL", 835),
        ("TPU v5 lite", 197),
    ],
)
def test_a_card_has_the_peak_of_its_form(kind, teraflops):
    assert chips.peak_of(kind) == teraflops * 1e12
