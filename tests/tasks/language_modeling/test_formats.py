"""The same data give the same tokens in every form, and a file of any other form is named."""

import bz2
import gzip
import io
import json
import lzma
import re
from unittest import mock

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pyarrow import parquet
from stand_ins.small_llama import END, MODEL, chat, tokenizer

import jaxdist as jd
from jaxdist import limits
from jaxdist.data.readers import byte_streams
from jaxdist.data.readers.sheet import no_column
from jaxdist.tasks.language_modeling import sources


def as_lines(records):
    return "".join(json.dumps(x) + "\n" for x in records).encode()


def as_array(records):
    return (
        json.dumps(records, indent=1, ensure_ascii=False).replace("\n", "\r\n").encode("utf-8-sig")
    )


def as_parquet(records):
    parquet.write_table(pa.Table.from_pylist(records), file := io.BytesIO(), row_group_size=100)
    return file.getvalue()


def as_arrow(records):
    table, file = pa.Table.from_pylist(records), io.BytesIO()
    with pa.ipc.new_stream(file, table.schema) as writer:
        writer.write(table)
    return file.getvalue()


def sharegpt(question, answer):
    return {
        "conversations": [{"from": "human", "value": question}, {"from": "gpt", "value": answer}]
    }


FORMATS = as_lines, as_array, as_parquet, as_arrow
PACKS = {
    "gzip": gzip.compress,
    "zstd": lambda x: pa.compress(x, "zstd", asbytes=True),
    "bzip2": bz2.compress,
    "xz": lambda x: lzma.compress(x, preset=0),
}
CHATS = [
    (lambda q, a: {"messages": chat(q, a)}, None),
    (lambda q, a: {"messages": json.dumps(chat(q, a))}, None),
    (lambda q, a: {"prompt": q, "completion": a}, None),
    (lambda q, a: {"prompt": chat(q), "completion": chat(q, a)[1:]}, None),
    (lambda q, a: {"instruction": q, "input": "", "output": a}, None),
    (sharegpt, None),
    (lambda q, a: {"chosen": chat(q, a)}, "chosen"),
    (lambda q, a: {"q": q, "a": a}, ["q", "a"]),
]
TEXTS = st.lists(st.text('ab "\\\n{}[],é🙂\u2028', max_size=6), min_size=2, max_size=2)
WORDS = tokenizer()


def stored(records, folder, random):
    """The records in a random form, under a name that tells nothing."""
    if (write := random.choice([*FORMATS, None])) is None:
        return records
    pack, content = random.choice([*PACKS.values(), bytes]), write(records)
    (folder / "data").mkdir(parents=True)
    (folder / "data/a.txt").write_bytes(pack(content[:99]) + pack(content[99:]))
    return random.choice([folder, folder / "data/a.txt"])


def rows_of(file, cache, **options):
    rows = jd.tasks.text(1, model=MODEL, file=file, cache=cache, **options).stream.sources[0]
    return rows.read(np.arange(rows.size))


@pytest.mark.slow
@settings(max_examples=8, deadline=None)
@given(TEXTS, st.randoms(use_true_random=True))
@pytest.mark.filterwarnings("ignore::jaxdist.ResultWarning")  # random texts may be empty or equal
def test_the_same_data_give_the_same_tokens_in_every_form(tmp_path_factory, texts, random):
    folder, (question, answer) = tmp_path_factory.mktemp("forms"), texts
    with mock.patch.object(byte_streams, "CHUNK_BYTES", random.randrange(40, 80)):
        column = random.choice(["text", "body"])
        file = stored([{column: x, "id": -1.5e-9} for x in texts * 5], folder / "text", random)
        of_tokens = [token for x in texts * 5 for token in (*WORDS.encode(x).ids, END)]
        for words, expected in ((WORDS, of_tokens), (None, [*"\n".join(texts * 5).encode()])):
            rows = rows_of(file, folder, tokenizer=words, context=1, column=column)["tokens"]
            assert rows[:, 0].tolist() == expected[: -1 - max(1, (len(expected) - 1) // 10)]
        text = (
            f"<|im_start|>user\n{question}<|im_end|>\n<|im_start|>assistant\n{answer}<|im_end|>\n"
        )
        for number, (form, column) in enumerate(CHATS):
            file = stored([form(*texts), form("?", "!")], folder / str(number), random)
            (row,) = rows_of(file, folder, tokenizer=WORDS, context=99, column=column)["tokens"]
            assert np.trim_zeros(row).tolist() == WORDS.encode(text).ids


def test_a_file_that_is_damaged_or_of_another_format_gets_one_short_line(tmp_path):
    records = [{"text": f"text {i}"} for i in range(9)]
    lines = as_lines(records)
    for name, content, message in (
        *(("a", pack(lines)[:-9], f"with {x}, and is damaged after") for x, pack in PACKS.items()),
        ("a", as_parquet(records)[:-9], "Parquet file .* is damaged after 0 rows"),
        ("a", as_arrow(records)[:-20], "Arrow file .* is damaged after 0 rows"),
        ("a", as_array(records)[:-9], "record 9 in line 26 of .*: it is not valid JSON"),
        ("a", as_array(records)[:-1], "after record 9 in line 29 of"),
        ("a", as_array(records) * 2, "line 29 of .*Extra data"),
        ("a.jsonl", lines[3:], "line 1 of .*: it is not valid JSON"),
        ("a", lines + b'{"text": 7}', 'line 10 of .*"text" is 7.*JSON lines'),
        ("a", lines + rb'{"text": "\ud83d"}', "line 10 of .*half of an emoji"),
        ("a", as_parquet([{"x" * 9999: "a"}]), "row 1 of .*write column=.*Parquet"),
        ("a", b"%PDF-1.7", "a PDF file"),
        ("a.CSV", b"text\na", "a CSV table"),
    ):
        (tmp_path / name).write_bytes(content)
        for words in (None, WORDS):
            with pytest.raises(jd.Refused, match=message) as error:
                rows_of(tmp_path / name, tmp_path, tokenizer=words, context=4)
            assert re.fullmatch(
                ".{,120}FILE.{,220}", str(error.value).replace(str(tmp_path), "FILE")
            )
    assert len(no_column("a.txt", ["age"], ["x" * 200_000])) < 300


def test_prose_that_begins_with_a_bracket_is_plain_text(tmp_path):
    for start in (b"[1] So", b"{{Infobox", b"[[Link]]", b'["So", he said]', b"BZh1", b"PAR1 "):
        (tmp_path / "a").write_bytes(start * 30)
        assert bytes(jd.data.text.load(tmp_path / "a", context=len(start) - 1).train[0]) == start


def test_the_limit_on_the_unpacked_size_covers_every_format(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "UNPACKED_BYTES", limits.Limit(9999, "bytes"))
    records = [{"text": "a" * 9000}] * 100
    for content in (as_parquet(records), *(pack(as_lines(records)) for pack in PACKS.values())):
        (tmp_path / "a").write_bytes(content)
        with pytest.raises(jd.Refused, match="more than 100 times its size"):
            jd.data.text.load(tmp_path / "a", context=8)


def test_a_folder_gives_only_its_training_files_and_the_shards_of_its_last_save(tmp_path):
    (tmp_path / "train").mkdir()
    for name in ("train/new.arrow", "train/old.arrow", "heldout.jsonl", "train.jsonl.bak"):
        (tmp_path / name).touch()
    (tmp_path / "train/state.json").write_text('{"_data_files": [{"filename": "new.arrow"}]}')
    assert sources.find(tmp_path).files == [tmp_path / "train/new.arrow"]
    (tmp_path / "train/new.arrow").unlink()
    with pytest.raises(jd.Refused, match="which the folder lacks"):
        sources.find(tmp_path)


def test_a_folder_gives_each_option_its_split_and_names_the_rest(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(sources, "PROGRESS_SECONDS", 0)
    for name in ("README.md", ".gitattributes", "c4-train.0", "test-0", "validation-0"):
        (tmp_path / name).write_text(name[0] * 99)
    task = jd.tasks.text(1, model=MODEL, file=tmp_path, held_out=tmp_path, context=8, batch_size=99)
    assert {*task.stream.batch(0)["tokens"].flat} == {ord("c")}
    assert {x for b in task.evaluations["test"].batches() for x in b["tokens"].flat} == {ord("v")}
    assert task.read[-1].endswith("leaves out README.md, test-0, validation-0")
    assert "c4-train.0, file 1 of 1: 100%" in capsys.readouterr().err


@pytest.mark.interop
@pytest.mark.slow
def test_a_dataset_of_hugging_face_is_read_in_memory_and_from_its_folder(tmp_path):
    datasets = pytest.importorskip("datasets", reason="needs the extra interop")
    records = [sharegpt("?", str(i)) for i in range(9)]
    splits = datasets.DatasetDict(
        dict.fromkeys(("train", "test"), datasets.Dataset.from_list(records))
    )
    splits.save_to_disk(tmp_path / "saved")
    expected = rows_of(records, tmp_path, tokenizer=WORDS)
    for file in (splits["train"], tmp_path / "saved"):
        np.testing.assert_equal(rows_of(file, tmp_path, tokenizer=WORDS), expected)
    with pytest.raises(jd.Refused, match="file is the DatasetDict"):
        rows_of(splits, tmp_path)


def test_all_streams_of_an_xz_file_are_read_and_records_do_not_pass_as_plain_text(tmp_path):
    def read(content):
        (tmp_path / "data").write_bytes(content)
        return bytes(jd.data.text.joined(tmp_path / "data", None, encoding=None, cache=None))

    stream = lzma.compress(b"Once " * 30_000)
    assert read(stream + bytes(8) + stream) == b"Once " * 60_000
    for damaged in (stream[:-9], stream[:30] + b"?" + stream[31:]):
        with pytest.raises(jd.Refused, match="is damaged"):
            read(stream + damaged)
    for records in (b"{'text': 'a'}\n" * 3, (b'{"text": "a"}\n' * 3)[4:], b"- instruction: a\n"):
        with pytest.raises(jd.Refused, match="holds records"):
            read(records)
