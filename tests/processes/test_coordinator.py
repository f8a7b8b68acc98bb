"""What jaxdist takes from JAX's coordinator beyond what is public there, and what it does alone."""

import jax
import pytest
from jax._src.lib import _jax

from jaxdist.processes import coordinator


@pytest.mark.parametrize(
    "name",
    ["key_value_set", "blocking_key_value_get", "wait_at_barrier"],
)
def test_this_jax_has_the_private_methods_that_cluster_calls(name):
    assert hasattr(_jax.DistributedRuntimeClient, name), (
        f"jax {jax.__version__}: adapt jaxdist/processes/coordinator.py"
    )


def test_a_single_process_gathers_only_itself_and_passes_barriers():
    assert coordinator.rank_and_size() == (0, 1)
    assert coordinator.all_gather_json("x", {"a": 1}) == [{"a": 1}]
    coordinator.barrier("x", 0)
    with pytest.raises(RuntimeError, match="found no other processes"):
        coordinator.get_client()
