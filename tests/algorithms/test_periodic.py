"""What runs every so often is skipped by all workers of a device at once."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.audit import hlo

OUTER = optax.sgd(0.7, momentum=0.9)
METHODS = {
    "diloco": jd.diloco(optax.sgd(0.1), OUTER, period=4),
    "local_sgd": jd.local_sgd(optax.sgd(0.1), period=4),
    "streaming_diloco": jd.streaming_diloco(optax.sgd(0.1), OUTER, period=4, fragments=2),
    "federated": jd.federated(optax.sgd(0.1), local_steps=4),
}


def loss(params, batch, key):
    return jnp.mean((batch @ params["a"] @ params["b"]) ** 2), {}


@pytest.mark.parametrize("name", METHODS)
@pytest.mark.parametrize("devices", [1, 4])
def test_workers_of_a_device_skip_the_exchange_together_without_a_select(name, devices):
    mesh = jax.make_mesh((devices,), ("worker",), devices=jax.devices()[:devices])
    trainer = jd.execute(METHODS[name], loss, workers=4, mesh=mesh, metrics="workers")
    params = {"a": jnp.ones((16, 24)), "b": jnp.ones((24, 8))}
    compiled = trainer.lower(params, np.ones((4, 2, 16), np.float32)).compile()
    visits = [*hlo.walk(hlo.parse(compiled.as_text()))]
    assert any(visit.branch for visit in visits)
    large = [x for x in visits if any(s.bytes >= 4 * 8 * 24 for s in x.instruction.shapes)]
    always = {visit.instruction.opcode for visit in large if not visit.branch}
    assert not always & {"select", "conditional"}
