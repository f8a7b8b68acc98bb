"""A step comes from the compilation cache only if XLA keeps the order of its collectives."""

import jax
import jax.numpy as jnp
import optax
import pytest

import jaxdist as jd

pytestmark = pytest.mark.medium
IS_XLA_CORRECTED = jax.__version_info__ >= (0, 12, 1)


def compile_step(algorithm):
    """Compiles the step of a new trainer, and returns whether the cache has served it."""
    trainer = jd.execute(
        algorithm, lambda w, batch, key: (jnp.mean((batch @ w) ** 2), {}), workers=4
    )
    lowered = trainer.lower(jnp.ones(3), jax.ShapeDtypeStruct((4, 2, 3), jnp.float32))
    events = []

    def listen(event, **_):
        events.append(event)

    jax.monitoring.register_event_listener(listen)
    try:
        lowered.compile()
    finally:
        jax.monitoring.unregister_event_listener(listen)
    assert "/jax/compilation_cache/compile_requests_use_cache" in events
    return "/jax/compilation_cache/cache_hits" in events


@pytest.mark.parametrize(
    ("algorithm", "is_served"),
    [
        (jd.all_reduce(optax.sgd(0.1)), True),
        (jd.local_sgd(optax.sgd(0.1), period=2), IS_XLA_CORRECTED),
    ],
    ids=["all_reduce", "local_sgd"],
)
def test_only_a_step_that_also_communicates_in_a_branch_is_compiled_again(algorithm, is_served):
    compile_step(algorithm)
    assert compile_step(algorithm) == is_served
