"""Commands do not start compilers for chips that are not here, and shorten what JAX says of broken ones."""

import os

import pytest
import runs

from jaxdist.cli import accelerators


@pytest.mark.slow
def test_a_plugin_of_jax_that_cannot_start_gives_a_one_line_error(tmp_path):
    plugin = tmp_path / "jax_plugins" / "broken" / "__init__.py"
    plugin.parent.mkdir(parents=True)
    plugin.write_text("def initialize():\n    raise RuntimeError('no 100% GPU\\nhere')\n")
    folders = f"{runs.ROOT}{os.pathsep}{tmp_path}"
    code, _, err = runs.ended(runs.start("check", runs.small(tmp_path), PYTHONPATH=folders))
    assert code == 0
    (line,) = err.splitlines()
    assert line.endswith("calling jax_plugins.broken.initialize(): no 100% GPU here")


@pytest.mark.parametrize(
    ("plugin", "chip", "platforms"),
    [
        ("xla_cuda13", "", "cpu"),  # the extra aot on a laptop
        ("xla_cuda13", "nvidiactl", None),
        ("metal", "", None),
    ],
)
def test_compilers_for_chips_that_are_not_here_are_not_started(
    plugin, chip, platforms, tmp_path, monkeypatch
):
    """They write pages of errors, libtpu from C++, where no filter reaches them."""
    (tmp_path / "jax_plugins" / plugin).mkdir(parents=True)
    (tmp_path / "jax_plugins" / plugin / "__init__.py").touch()
    (tmp_path / chip).touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(accelerators, "CHIPS", (f"{tmp_path}/nvidia*",))
    monkeypatch.delenv("JAX_PLATFORMS")
    accelerators.use_cpu_without_chips()
    assert os.environ.get("JAX_PLATFORMS") == platforms
