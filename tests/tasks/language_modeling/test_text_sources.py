"""Texts that are not read are named in a warning or an error."""

import pytest

import jaxdist as jd
from jaxdist.tasks.language_modeling import sources


def test_documents_that_a_folder_leaves_out_get_a_warning(tmp_path):
    for name in ("a.md", "d.py", "dev-setup.md", "README.md", "valid.txt"):
        (tmp_path / name).write_text(name)
    with pytest.warns(jd.ResultWarning, match="not trained on: d.py, dev-setup.md;"):
        assert sources.find(tmp_path).files == [tmp_path / "a.md"]


def test_a_tfds_name_among_files_is_not_called_a_missing_file():
    with pytest.raises(jd.Refused, match="names a data set of TFDS"):
        sources.find(["tfds:reviews", "a.txt"])


@pytest.mark.parametrize(
    ("file", "message"),
    [
        (
            "s3://bkt/x.jsonl",
            "^s3://bkt/x.jsonl is a URL, but these files are read from a disk: copy",
        ),
        ("part_{0..5}.txt", r"no such file; braces are not expanded; write 'part_\*.txt'"),
    ],
)
def test_a_url_or_braces_are_explained(file, message):
    with pytest.raises(jd.Refused, match=message):
        sources.find(file)


def test_a_title_names_no_split(tmp_path):
    novels = [tmp_path / "emma.txt", tmp_path / "the_girl_on_the_train.txt"]
    for novel in novels:
        novel.write_text(novel.name)
    assert sources.find(tmp_path).files == novels


def test_a_test_file_is_left_out_whoever_expands_a_pattern(tmp_path):
    files = [tmp_path / "test.jsonl", tmp_path / "train.jsonl"]
    for file in files:
        file.write_text("{}")
    for given in (tmp_path / "*.jsonl", files):
        with pytest.warns(jd.ResultWarning, match="not trained on: test.jsonl;"):
            assert sources.find(given).files == files[1:]


def test_a_held_out_part_of_the_training_text_gets_a_warning(tmp_path):
    text = " ".join(map(str, range(2000)))
    (tmp_path / "valid.txt").write_text(text[6001:])
    (tmp_path / "train.txt").write_text(text[:6001])
    jd.tasks.text(2, file=tmp_path, held_out=tmp_path, context=16)

    (tmp_path / "train.txt").write_text(text)
    with pytest.raises(jd.Refused, match=r"11 of 11 sampled passages of .*valid.txt"):
        jd.tasks.text(2, file=tmp_path, held_out=tmp_path, context=16)
