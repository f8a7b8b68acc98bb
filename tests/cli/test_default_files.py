"""A command that chooses the name of a file replaces only its own earlier output."""

from types import SimpleNamespace

import numpy as np
import pytest
from safetensors.numpy import save_file

from jaxdist.cli import export, main, predict
from jaxdist.errors import Refused
from jaxdist.run.export import model_folder
from jaxdist.storage import default_files, paths, tensor_writing


def test_an_output_is_renewed_until_the_user_edits_it(tmp_path, capsys):
    file, other = tmp_path / "report.md", tmp_path / "report.1.md"
    assert [default_files.write(file, x) for x in (b"a", b"b")] == [file, file]
    assert (file.read_bytes(), capsys.readouterr().err) == (b"b", "")
    file.write_bytes(b"edited")
    assert [default_files.write(file, x) for x in (b"c", b"d")] == [other, other]
    assert (file.read_bytes(), other.read_bytes()) == (b"edited", b"d")
    assert f"the new output is {other}" in capsys.readouterr().err


def test_links_folders_and_renamed_outputs_are_kept(tmp_path):
    file = tmp_path / "a.md"
    default_files.write(file, b"a").rename(tmp_path / "a.1.md")
    file.symlink_to("missing")
    (tmp_path / "a.2.md").mkdir()
    assert default_files.write(file, b"b").name == "a.3.md"


@pytest.mark.parametrize(
    ("command", "option", "name", "content"),
    [
        ("topology ring --size 3", "--output", "ring_3.png", b"PNG"),
        ("predict run july.csv", "--to", "july_predicted.csv", b"label"),
    ],
)
def test_a_file_is_replaced_only_if_the_user_names_it(
    command, option, name, content, tmp_path, monkeypatch
):
    made = SimpleNamespace(table=lambda _: [["label"]], stored={}, outputs=[], remarks=list)
    monkeypatch.setattr(predict, "results", lambda *_, **__: made)
    monkeypatch.chdir(tmp_path)
    (tmp_path / name).write_text("notes")
    assert main.main(command.split()) == 0
    assert (tmp_path / name).read_text() == "notes"
    assert content in (tmp_path / name.replace(".", ".1.")).read_bytes()
    assert main.main([*command.split(), option, name]) == 0
    assert content in (tmp_path / name).read_bytes()


@pytest.mark.parametrize(
    "name", ["model.json", "params.safetensors", "params.jaxdist", "predict.stablehlo"]
)
def test_an_export_rejects_a_folder_with_an_unrelated_file_of_its_names(name, tmp_path, capsys):
    save_file({"w": np.zeros(2)}, tmp_path / name)
    assert main.main(["export", "run", "--to", str(tmp_path)]) == 2
    assert f"{name} belongs to no complete export" in capsys.readouterr().err


def test_the_export_of_a_language_model_keeps_an_unrelated_config(tmp_path, monkeypatch):
    monkeypatch.setattr("jaxdist.models.pretrained.is_described", lambda _: True)
    (tmp_path / "config.json").write_text('{"theme": "dark"}')
    with pytest.raises(Refused, match="config.json that belongs to no model"):
        export._is_served({}, (), tmp_path, export.Serving(True, False, False, None))


def test_an_export_that_was_killed_can_be_repeated(tmp_path):
    with (tmp_path / "params.safetensors").open("wb") as file:
        tensor_writing.write(file, {"0": tensor_writing.wrap_array(np.zeros(2))})
    (tmp_path / "predict.stablehlo").touch()
    model_folder.check_folder(tmp_path)


def test_writing_a_file_keeps_a_users_temporary_file_of_that_name(tmp_path):
    (tmp_path / "out.csv.tmp").write_text("notes")
    paths.write(tmp_path / "out.csv", "label")
    files = {file.name: file.read_text() for file in tmp_path.iterdir()}
    assert files == {"out.csv.tmp": "notes", "out.csv": "label"}
