"""The checks of this repository see the same files in an unpacked archive as in a clone."""

import shutil

from support.source_tree import ROOT, list_files


def test_an_archive_has_its_own_files_and_none_that_tools_have_left(tmp_path):
    shutil.copy(ROOT / ".gitignore", tmp_path)
    own = [".ci/run", "README.md", "docs/start/tutorial.md", "tests/runs.py"]
    left = [".venv/README.md", "env/pyvenv.cfg", "env/lib/README.md", "runs/a/b.md", "tests/a.pyc"]
    for name in [*own, *left]:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    assert list_files(tmp_path) == sorted([".gitignore", *own])
