"""Settings of Sphinx for the site of the documentation: `sphinx-build -W -c docs/site . build/site`.

The source folder is the root of the repository, so links between files work on the site as in the repository.
The reference in docs/reference is part of the repository; `generate.py` writes it.
"""

import os
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2]))  # jaxdist of this checkout
sys.path.insert(0, str(Path(__file__).parent))
os.environ.setdefault("JAX_PLATFORMS", "cpu")

import contents
import python_files

import jaxdist

ROOT = Path(__file__).resolve().parents[2]
project, author = "jaxdist", "The jaxdist authors"
version = release = jaxdist.__version__
root_doc = "README"
extensions = ["myst_nb", "sphinx_copybutton"]
include_patterns = [
    *("README.md", "CONTRIBUTING.md", "CHANGELOG.md"),
    *("docs/**.md", "examples/**", "configs/**"),
    *(
        "jaxdist/processes/lifecycle/protocol.py",
        "jaxdist/plan/chips.py",
        "jaxdist/utils/compat.py",
    ),
]
exclude_patterns = [
    *("**/__pycache__", "**/__init__.py"),
    *(f"examples/{path.name}" for path in contents.with_another_page(ROOT / "examples")),
]

highlight_language = "text"  # of blocks that name none: outputs and formulas
# Notebooks show the outputs that they have; `tests/project/test_examples.py` runs them.
nb_execution_mode = "off"
myst_heading_anchors = 3

html_theme = "furo"
html_title = f"jaxdist {release}"
html_static_path, html_css_files = ["static"], ["site.css"]
templates_path = ["templates"]
html_copy_source = False
html_show_copyright = False
html_theme_options = {"navigation_with_keys": True}
copybutton_prompt_text = r">>> |\.\.\. |\$ "
copybutton_prompt_is_regexp = True


def setup(app):
    """Connects what the other files of this folder do to the steps of a build."""
    python_files.setup(app)
    app.connect("source-read", contents.add)
    app.connect("build-finished", contents.write_index)
