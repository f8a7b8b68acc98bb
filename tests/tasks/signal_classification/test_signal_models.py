"""The networks for signals compute what their papers write, in a plain form."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jaxdist.models import GRU, MLP, SignalConvNet

pytestmark = pytest.mark.medium

SIGNALS = np.random.default_rng(0).normal(size=(3, 40)).astype(np.float32)


def drawn(model):
    """Parameters with the shapes of the model's, all of them random; zero biases would hide errors."""
    shapes = jax.eval_shape(model.init, jax.random.key(0), SIGNALS)["params"]
    draw = np.random.default_rng(1)
    return jax.tree.map(lambda leaf: draw.normal(size=leaf.shape).astype(np.float32) / 3, shapes)


def dense(layer, x):
    return x @ layer["kernel"] + layer["bias"]


def test_the_convolutions_equal_those_of_xla():
    params = drawn(SignalConvNet())
    x = jnp.asarray(SIGNALS)[..., None]
    for i, width in enumerate((5, 3, 3)):
        layer = params[f"Dense_{i}"]
        kernel = layer["kernel"].reshape(width, -1, 25)
        x = jax.lax.conv_general_dilated(
            x, kernel, (2,), [(1, 1)], dimension_numbers=("NWC", "WIO", "NWC")
        )
        x = jnp.maximum(x + layer["bias"][None, None], 0)
    expected = dense(params["Dense_3"], np.asarray(x).reshape(3, -1))
    logits = SignalConvNet().apply({"params": params}, SIGNALS)
    np.testing.assert_allclose(logits, expected, rtol=1e-4, atol=1e-4)


def test_the_gru_reads_forwards_and_backwards_by_the_equations():
    params = drawn(GRU())

    def sigmoid(x):
        return 1 / (1 + np.exp(-x))

    def states(x, *, direction):
        weights = {name: params[name][direction] for name in params if name != "Dense_0"}
        (v_r, v_z, v_n), (b_r, b_z, b_n), (u_r, u_z, u_n) = (
            np.split(weights[name], 3, axis=1) for name in ("input", "bias", "recurrent")
        )
        h, visited = np.zeros((3, 6), np.float32), []
        for sample in x.T[..., None]:
            r, z = sigmoid(sample @ v_r + h @ u_r + b_r), sigmoid(sample @ v_z + h @ u_z + b_z)
            n = np.tanh(sample @ v_n + b_n + r * (h @ u_n + weights["candidate_bias"]))
            h = (1 - z) * n + z * h
            visited.append(h)
        return np.stack(visited, axis=1)

    backwards = states(SIGNALS[:, ::-1], direction=1)[:, ::-1]
    both = np.concatenate([states(SIGNALS, direction=0), backwards], axis=-1)
    expected = dense(params["Dense_0"], both.reshape(3, -1))
    logits = GRU().apply({"params": params}, SIGNALS)
    np.testing.assert_allclose(logits, expected, rtol=1e-4, atol=1e-4)


def test_a_residual_mlp_adds_the_input_of_a_hidden_layer_of_the_same_width():
    model = MLP(features=(7, 7, 5, 2), residual=True)
    params = drawn(model)
    first = np.maximum(dense(params["Dense_0"], SIGNALS), 0)
    second = first + np.maximum(dense(params["Dense_1"], first), 0)
    third = np.maximum(dense(params["Dense_2"], second), 0)
    logits = model.apply({"params": params}, SIGNALS)
    np.testing.assert_allclose(logits, dense(params["Dense_3"], third), rtol=1e-4, atol=1e-4)
