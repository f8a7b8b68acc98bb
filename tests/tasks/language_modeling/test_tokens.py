"""Tokens of texts: those of the whole text, in any encoding, made once and mapped from the disk."""

import gzip
import json
import os
import tracemalloc

import numpy as np
import pytest
from flax.core import FrozenDict
from stand_ins.small_gpt import TEXT, tokenizer
from stand_ins.small_llama import MODEL
from tokenizers import Regex, Tokenizer, models, normalizers, pre_tokenizers, processors, trainers

import jaxdist as jd
from jaxdist.tasks.language_modeling import (
    document_encoding,
    examples,
    sources,
    special_tokens,
    token_blocks,
    tokens,
)

END = tokenizer().token_to_id("<|endoftext|>")
LETTERS = "Größe und Übermut\nzwei Zeilen\n\nnoch eine, «ça va»\n"


def of(text):
    return [*tokenizer().encode(text).ids, END]


def tokens_of(file, words, **options):
    reader = examples.Reader(sources.find(file), examples.Options(**options))
    return tokens.load(reader, words, special_tokens.of(words)).tokens


@pytest.fixture
def load(tmp_path):
    """Loads tokens with a cache of its own."""
    return lambda file, **options: tokens_of(file, tokenizer(), cache=tmp_path / "cache", **options)


@pytest.mark.parametrize(
    "text", [TEXT, "a  b.\n\n \n c\t\t", "没有空格的文字", "so.\n"], ids=range(4)
)
def test_a_text_in_pieces_has_the_tokens_of_the_whole(tmp_path, monkeypatch, text):
    """Llama 2 puts a space before every text, and Qwen joins line breaks to punctuation."""
    monkeypatch.setattr(document_encoding, "CHARACTERS", 50)
    other = Tokenizer(models.BPE())
    other.normalizer = normalizers.Prepend(" ")
    other.pre_tokenizer = pre_tokenizers.Split(Regex(r" ?\w+|\.\n*"), "isolated")
    other.train_from_iterator([text], trainers.BpeTrainer(show_progress=False))
    text *= 3000 // len(text)
    (tmp_path / "a.txt").write_text(text, "utf-8")
    for given in (tmp_path / "a.txt", [{"text": text}]):
        assert tokens_of(given, tokenizer(), cache=tmp_path).tolist() == of(text)
        assert tokens_of(given, other, cache=tmp_path).tolist() == other.encode(text).ids


@pytest.mark.filterwarnings("ignore:nothing is evaluated")
def test_a_record_is_one_document_with_the_special_tokens_of_the_settings_once(tmp_path):
    words = Tokenizer(models.WordLevel({"a": 0, "</s>": 1}, "a"))
    words.add_special_tokens(["<b>", "<e>"])
    words.post_processor = processors.TemplateProcessing("<b> $A", special_tokens=[("<b>", 2)])
    records = [{"text": x} for x in ("a", "<b>a<e>\n", "a<e>a", *"aaaa")]

    def batch(model_end, **options):
        model = MODEL.clone(special_tokens=FrozenDict(eos_token_id=model_end))
        options |= {"model": model, "tokenizer": words, "context": 10, "cache": tmp_path}
        return jd.tasks.text(1, file=records, **options).stream.batch(0)

    batches = [batch(3), batch(1, end_token=3)]
    words.special_tokens_map = {"eos_token": "<e>"}
    for each in (*batches, batch(1)):
        assert each["tokens"][0, 0].tolist() == [2, 0, 3, 2, 0, 3, 2, 0, 3, 0, 3]
        first, second, third, after_its_end_token = each["segments"][0, 0, [1, 4, 7, 9]]
        assert first < second < third == after_its_end_token


def test_documents_follow_one_another_and_none_is_padded(tmp_path, load):
    (tmp_path / "1.txt").write_text("the first")
    (tmp_path / "2.txt").write_text("the second\n")
    lines = [json.dumps({"text": text, "id": 7}) for text in ("one", "two\nlines")]
    (tmp_path / "3.jsonl.gz").write_bytes(gzip.compress("\n".join([*lines, ""]).encode()))
    expected = of("the first") + of("the second\n") + of("one") + of("two\nlines")
    assert load([str(tmp_path / "*.txt"), tmp_path / "3.jsonl.gz"]).tolist() == expected


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-32", "utf-16-le", "cp1252"])
def test_crlf_line_endings_give_the_same_tokens(tmp_path, load, encoding):
    (tmp_path / "unix.txt").write_text(LETTERS, "utf-8")
    (tmp_path / "windows.txt").write_bytes(LETTERS.replace("\n", "\r\n").encode(encoding))
    given = {"encoding": encoding} if encoding == "cp1252" else {}
    expected = load(tmp_path / "unix.txt").tolist()
    assert load(tmp_path / "windows.txt", **given).tolist() == expected


def test_a_code_page_is_never_guessed(tmp_path, load):
    """`señor` is `seńor` in the code page of Poland: nobody but the user can tell."""
    (tmp_path / "a.txt").write_bytes(("plain\n" * 9 + "buenos días, el señor\n").encode("cp1252"))
    message = "line 10 is not in UTF-8: save it as UTF-8, or name its code page"
    with pytest.raises(jd.Refused, match=message):
        load(tmp_path / "a.txt")


def test_a_broken_letter_of_utf8_can_be_replaced(tmp_path, load):
    (tmp_path / "a.txt").write_bytes("\nGröße\n".encode() + "ß".encode()[:1] + "\näöü".encode())
    with pytest.raises(jd.Refused, match="invalid characters, the first one in line 3: .*='utf-8'"):
        load(tmp_path / "a.txt")
    assert load(tmp_path / "a.txt", encoding="utf-8").tolist() == of("\nGröße\n\ufffd\näöü")


def test_a_non_text_file_is_rejected(tmp_path, load):
    def refused(message, file, **options):
        with pytest.raises(jd.Refused, match=message):
            load(tmp_path / file, **options)

    (tmp_path / "a.docx").write_bytes(b"PK\3\4" + bytes(range(256)))
    (tmp_path / "a.jsonl").write_text('{"text": "one"}\n{"body": "two"}\n')
    (tmp_path / "a.txt").write_text("text")
    (tmp_path / "a.gz").write_bytes(gzip.compress(str([*range(99)]).encode())[:50])
    refused("a.docx is not a text", "a.docx")
    refused('line 2 of .*a.jsonl: it has no "text"', "a.jsonl")
    refused("encoding='latin-17' is unknown", "a.txt", encoding="latin-17")
    refused("a.gz is compressed with gzip, and is damaged", "a.gz")
    refused("nothing.txt: no such file", "nothing.txt")
    refused("md: no such file", "*.md")
    with pytest.raises(
        jd.Refused, match="tokenizer='gpt2': expected one of the package tokenizers"
    ):
        tokens_of(tmp_path / "a.txt", "gpt2")


def test_a_vocabulary_with_gaps_keeps_its_large_numbers(tmp_path):
    (tmp_path / "a.txt").write_text("one late")
    words = Tokenizer(models.WordLevel({"one": 0, "late": 70_000}, unk_token="one"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    assert tokens_of(tmp_path / "a.txt", words, cache=tmp_path).tolist() == [0, 70_000]


def test_a_text_is_tokenized_once_until_it_changes(tmp_path, load, monkeypatch):
    (tmp_path / "a.txt").write_text("one")
    os.utime(tmp_path / "a.txt", ns=(1, 1))
    first = load(tmp_path / "a.txt")
    assert not first.flags.writeable
    assert first.dtype == np.uint16
    with monkeypatch.context() as patched:
        patched.setattr(document_encoding, "join_pieces", None)
        assert load(tmp_path / "a.txt").tolist() == first.tolist()
    (tmp_path / "a.txt").write_text("two")
    os.utime(tmp_path / "a.txt", ns=(1, 1))
    assert load(tmp_path / "a.txt").tolist() == of("two")
    kept = [*(tmp_path / "cache").rglob("tokens.npy")]
    assert len(kept) == 1, "the tokens of the old text are removed"


def test_a_largest_length_of_the_tokenizer_does_not_cut_a_text(tmp_path):
    short = type(tokenizer()).from_str(tokenizer().to_str())
    short.enable_truncation(4)
    (tmp_path / "a.txt").write_text(TEXT)
    assert tokens_of(tmp_path / "a.txt", short, cache=tmp_path).tolist() == of(TEXT)
    assert short.truncation["max_length"] == 4


@pytest.mark.slow
def test_the_memory_for_a_text_does_not_grow_with_it(tmp_path, monkeypatch):
    monkeypatch.setattr(document_encoding, "CHARACTERS", 500)
    monkeypatch.setattr(token_blocks, "BLOCK_SIZE", 5000)
    monkeypatch.setenv("JAXDIST_DATA_PROCESSES", "0")
    peaks = []
    for sentences in (500, 500, 5000):  # the first one imports what it needs
        (tmp_path / "a.txt").write_text(TEXT * sentences)
        tracemalloc.start()
        try:
            text = jd.data.text.load(
                tmp_path / "a.txt", context=64, tokenizer=tokenizer(), cache=tmp_path
            )
            peaks.append(tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()
    assert len(text.train) >= 9 * len(text.test) > 90
    assert peaks[2] - peaks[1] < len(TEXT) * 4500, "not even the text itself is in memory"
