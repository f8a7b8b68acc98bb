"""The reproductions of published results that need no data, and the parts of the others."""

import sys

import jax
import numpy as np
import pytest
from jax import lax

import jaxdist as jd
from benchmarks.published import (
    flamby,
    handcrafted_dp,
    nanogpt,
    niid_bench,
    relaysgd,
    spectral_gap,
    torch_defaults,
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("graph", "rate"), [("ring", 0.1199), ("one_peer_exponential", 0.1565), ("complete", 0.1747)]
)
def test_gossip_converges_at_the_rate_of_beyond_spectral_gap(graph, rate):
    assert spectral_gap.predicted_rate(graph) == pytest.approx(rate, abs=5e-5)
    assert spectral_gap.measured_rate(graph, runs=40)[0] == pytest.approx(rate, abs=0.003)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("figure", "name"), [key for key in relaysgd.PUBLISHED if key[1] != "gossip"]
)
def test_the_steps_to_the_target_are_those_of_the_relaysgd_paper(x64, figure, name):
    published = [steps for *_, steps in relaysgd.PUBLISHED[figure, name]]
    assert relaysgd.measured_steps(figure, name) == published


@pytest.mark.medium
def test_gossip_takes_the_steps_of_the_relaysgd_paper(x64, monkeypatch):
    # The third row takes 19,818 steps.
    monkeypatch.setitem(relaysgd.PUBLISHED, (7, "gossip"), relaysgd.PUBLISHED[7, "gossip"][:2])
    assert relaysgd.measured_steps(7, "gossip") == [13, 1469]


@pytest.mark.medium
@pytest.mark.parametrize("name", relaysgd.ERRORS)
def test_the_error_after_100_steps_is_that_of_the_relaysgd_paper(x64, name):
    ours = relaysgd.error_at_printed_rate(name, steps=100)
    assert ours == pytest.approx(relaysgd.ERRORS[name], rel=1e-7)


@pytest.mark.medium
def test_the_matrix_product_equals_a_convolution_with_pooling():
    rng = np.random.RandomState(0)
    params, x = torch_defaults.layer(50, 3, rng), rng.randn(2, 12, 12, 5).astype(np.float32)
    layout = ("CHWN", "HWIO", "CHWN")
    kernel = params["kernel"].reshape(5, 5, 2, 3)
    y = np.asarray(lax.conv_general_dilated(x, kernel, (1, 1), "VALID", dimension_numbers=layout))
    pooled = y.reshape(3, 4, 2, 4, 2, 5).max((2, 4)) + params["bias"].reshape(3, 1, 1, 1)
    ours = jax.jit(niid_bench.convolve_and_pool)(params, x)
    np.testing.assert_allclose(ours, np.maximum(pooled, 0), atol=1e-5)


def test_a_client_has_two_labels_and_sees_each_example_once_in_an_epoch():
    labels = np.arange(3000) % 10
    shards = niid_bench.two_labels(labels, seed=42)
    assert [len(set(labels[shard])) for shard in shards] == [2] * 10
    rows = niid_bench.round_rows(shards, np.random.RandomState(0))
    assert (np.bincount(rows[rows >= 0], minlength=len(labels)) == niid_bench.EPOCHS).all()
    for client, shard in enumerate(shards):
        assert set(rows[:, client].ravel()) - {-1} == set(shard)


def test_the_c_index_counts_only_pairs_whose_order_is_known():
    table = {"time": np.array([1, 2, 3, 4]), "event": np.array([1, 0, 1, 0])}
    # Patient 0 is ranked above 1, ties with 2 and is below 3. Patient 2 is below 3.
    assert flamby.concordance(np.array([2.0, 1.0, 2.0, 3.0]), table) == 1.5 / 4


@pytest.mark.medium
def test_the_private_cnn_equals_one_of_convolutions_and_pooling_windows():
    rng = np.random.RandomState(0)
    params = [torch_defaults.layer(*sizes, rng) for sizes in handcrafted_dp.LAYERS]
    images = rng.randint(256, size=(3, 28, 28)).astype(np.uint8)
    assert sum(x.size for x in jax.tree.leaves(params)) == 26_010

    x = images[..., None] / np.float32(255)
    layout = ("NHWC", "HWIO", "NHWC")
    for layer, size, padding in (params[0], 8, 2), (params[1], 4, 0):
        kernel = layer["kernel"].reshape(size, size, x.shape[-1], -1)
        pads = [(padding, padding)] * 2
        x = lax.conv_general_dilated(x, kernel, (2, 2), pads, dimension_numbers=layout)
        x = np.tanh(np.asarray(x) + layer["bias"])
        x = np.lib.stride_tricks.sliding_window_view(x, (2, 2), axis=(1, 2)).max((-2, -1))
    x = np.tanh(x.reshape(3, -1) @ params[2]["kernel"] + params[2]["bias"])
    expected = x @ params[3]["kernel"] + params[3]["bias"]

    ours = jax.jit(handcrafted_dp.compute_logits)(params, images)
    np.testing.assert_allclose(ours, expected, atol=1e-5)


@pytest.mark.medium
def test_the_published_noise_spends_the_published_epsilon_and_less_by_our_accountant():
    rate = 2048 / 60_000
    assert handcrafted_dp.compute_renyi_epsilon(rate, 1160) == pytest.approx(3, abs=0.01)
    assert handcrafted_dp.compute_our_epsilon(rate, 1160) == pytest.approx(2.38, abs=0.01)


@pytest.mark.slow
def test_a_run_with_our_epsilon_gets_the_published_noise(tmp_path, monkeypatch, standard_promotion):
    monkeypatch.setattr(handcrafted_dp, "BATCH_SIZE", 32)
    images = np.random.RandomState(0).randint(256, size=(128, 28, 28)).astype(np.uint8)
    examples = {"image": images, "label": np.arange(128, dtype=np.int32) % 10}
    train, test = ({name: x[start::2] for name, x in examples.items()} for start in (0, 1))
    epsilon = handcrafted_dp.compute_our_epsilon(0.5, 4)
    experiment = handcrafted_dp.make_experiment(train, test, epsilon=epsilon, steps=4, seed=0)

    messages = []
    last = jd.train(experiment, tmp_path, log=messages.append).last
    assert "sampling rate 0.5, noise multiplier 2.15" in " ".join(messages)
    assert last["epsilon"] == pytest.approx(epsilon, rel=0.01)
    assert "test/accuracy" in last


@pytest.mark.parametrize(
    ("script", "arguments"),
    [(flamby, ["heart"]), (flamby, ["tcga"]), (nanogpt, []), (handcrafted_dp, ["same_noise"])],
)
def test_a_folder_without_the_data_is_rejected(script, arguments, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["script", *arguments, str(tmp_path)])
    with pytest.raises(SystemExit):
        script.main()
    assert "--help says where to get the data" in capsys.readouterr().err
