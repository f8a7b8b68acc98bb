"""Programs that one process reads from a cache, and another one compiles, run together."""

import pytest
import runs

pytestmark = pytest.mark.processes


@pytest.mark.slow
def test_a_run_does_not_wait_for_a_program_that_only_one_process_had(tmp_path):
    """With a cache of the user's, which JAX writes in process 0 only."""
    config, cache = runs.small(tmp_path), {"JAX_COMPILATION_CACHE_DIR": str(tmp_path / "cache")}
    cache["JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS"] = "0"
    for name in ("first", "second"):
        port = runs.free_port()
        job = [
            runs.join(i, port, config, tmp_path / name, "--steps", "5", **cache) for i in range(2)
        ]
        assert [runs.ended(process, seconds=90)[0] for process in job] == [0, 0]
    assert runs.recorded(tmp_path / "first") == runs.recorded(tmp_path / "second")
