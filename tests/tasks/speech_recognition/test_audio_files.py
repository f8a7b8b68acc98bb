"""Recordings: found with their texts in many forms, read in any format, and packed into windows."""

import gzip
import shutil
import warnings
from itertools import chain
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import soundfile
from stand_ins import prepared_sets

import jaxdist as jd
from jaxdist.tasks.speech_recognition.sounds import reading, stream, texts, windows

WINDOW = jd.data.sounds.Window(4, 8000)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    made = tmp_path_factory.mktemp("sets") / "sounds"
    prepared_sets.write_sounds(made)
    return made


def test_packing_places_each_recording_once_and_wastes_little():
    sizes = np.append(np.random.default_rng(0).integers(1, 30, 400), 60)
    bins = windows.packed(sizes, 50)
    assert max(sizes[each].sum() for each in bins) <= 50
    assert sorted(i for each in bins for i in each) == [*range(400)]
    assert len(bins) <= 1.02 * sizes[:400].sum() / 50 + 1


def test_windows_hold_each_recording_with_its_text(folder):
    recordings = jd.data.sounds.load(folder)
    rows = stream.windows_of(recordings, [np.arange(24)], WINDOW)[0]
    batch = stream.read_windows(recordings, rows, "abcd", WINDOW)
    assert sorted(chain(*rows)) == [*range(24)]
    assert (batch["segment"] > 0).mean() > 0.7
    for row, sound, segment, text in zip(rows, *batch.values(), strict=True):
        assert texts.spelled(text, "abcd") == [recordings.texts[i] for i in row]
        samples = np.repeat(segment, len(sound) // len(segment))
        for number, i in enumerate(row, 1):
            np.testing.assert_array_equal(
                sound[samples == number], reading.read(recordings.files[i], rate=8000)
            )
        assert not sound[samples == 0].any()


def test_a_process_reads_the_recordings_of_its_own_workers_only(folder, tmp_path):
    recordings = jd.data.sounds.load(folder)
    shards = [np.arange(12), np.arange(12, 24)]
    missing = [*recordings.files[:12], *[tmp_path / "none.wav"] * 12]
    local = jd.data.sounds.Recordings(missing, recordings.texts, recordings.voices, ["ann"])
    whole, part = (
        jd.data.sounds.SoundStream(each, shards, "abcd", WINDOW, batch_size=3, seed=1)
        for each in (recordings, local)
    )
    for step in (5, 0):
        batch = part.batch(step, workers=[0], examples=slice(1, 3))
        for name, leaf in whole.batch(step).items():
            np.testing.assert_array_equal(batch[name], leaf[:1, 1:3])
    with (
        pytest.warns(UserWarning, match=r"12 of 12 recordings are left out, such as .*none.wav"),
        pytest.raises(jd.Refused, match="all recordings of a worker or a voice are left out"),
    ):
        part.batch(0)


def test_a_window_that_is_too_short_for_many_recordings_is_rejected(tmp_path):
    files = [tmp_path / "short.wav", tmp_path / "long.wav"]
    for file, seconds in zip(files, [1, WINDOW.seconds + 2], strict=True):
        soundfile.write(file, np.ones(8000 * seconds) / 2, 8000)
    two = jd.data.sounds.Recordings(files, ["a", "b"], np.zeros(2, np.int32), ["ann"])
    with pytest.raises(jd.Refused, match=f"1 of 2 .* write seconds={WINDOW.seconds + 3}"):
        stream.windows_of(two, [np.arange(2)], WINDOW)


def test_oversized_recordings_are_left_out(folder, tmp_path):
    recordings = jd.data.sounds.load(folder)
    files = [Path(shutil.copy(file, tmp_path)) for file in recordings.files[:4]]
    soundfile.write(files[3], soundfile.read(files[3])[0][:4000], 8000)
    spoken = ["a", "b", "a" * 40, "c"]
    four = jd.data.sounds.Recordings(files, spoken, np.zeros(4, np.int32), ["ann"])
    with pytest.warns(UserWarning, match="1 of 4 recordings are left out"):
        assert sorted(chain(*stream.windows_of(four, [np.arange(4)], WINDOW)[0])) == [0, 1, 3]
    files[1].unlink()
    with pytest.warns(UserWarning, match="001.wav is left out: No such file"):
        batch = stream.read_windows(four, [[0, 1, 3]], "abcd", WINDOW)
    assert texts.spelled(batch["text"][0], "abcd") == ["a", "c"]


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("x.flac", {}),
        ("x.ogg", {}),
        ("x.mp3", {}),
        ("x.gsm", {"format": "RAW", "subtype": "GSM610"}),
    ],
)
def test_every_format_decodes_to_the_same_audio(tmp_path, name, options):
    rate = 8000 if options else 16000
    sound = prepared_sets.melody("abcabc", rate) / 2**15
    two = sound if options else np.stack([sound, sound], 1)
    soundfile.write(tmp_path / name, two, rate, **options)
    read = reading.read(tmp_path / name, rate=8000) / 2**15
    assert reading.seconds(tmp_path / name) == pytest.approx(1.2, abs=0.1)
    assert np.sqrt(np.mean(read**2)) == pytest.approx(reading.LOUDNESS, rel=0.01)
    wanted = reading.normalize_loudness(prepared_sets.melody("abcabc", 8000) / 2**15) / 2**15
    shift = max(range(-1200, 1200), key=lambda k: wanted[1500:8000] @ read[1500 + k : 8000 + k])
    part = read[1500 + shift : 8000 + shift]
    assert np.corrcoef(part, wanted[1500:8000])[0, 1] > 0.9


@pytest.mark.parametrize("name", ["x.wav", "x.flac", "x.ogg", "x.mp3", "x.aiff"])
def test_a_recording_that_was_cut_off_is_left_out_by_name(tmp_path, name):
    sound = prepared_sets.melody("abcabcabcabc", 8000)
    soundfile.write(tmp_path / name, sound, 8000)
    whole = (tmp_path / name).read_bytes()
    recording = jd.data.sounds.Recordings(
        [tmp_path / name], ["abc"], np.zeros(1, np.int32), ["ann"]
    )
    with warnings.catch_warnings(action="error"):
        assert stream.read_windows(recording, [[0]], "abc", WINDOW)["segment"].any()
    (tmp_path / name).write_bytes(whole[: len(whole) // 2])
    with pytest.warns(UserWarning, match=f"{name} is left out: "):
        assert not stream.read_windows(recording, [[0]], "abc", WINDOW)["text"][0, 1:].any()


def test_a_file_without_a_length_in_its_header_is_read_whole(tmp_path):
    soundfile.write(tmp_path / "x.wav", prepared_sets.melody("abc", 8000), 8000)
    content = (tmp_path / "x.wav").read_bytes()
    (tmp_path / "x.wav").write_bytes(content[:40] + b"\xff" * 4 + content[44:])
    assert reading.seconds(tmp_path / "x.wav") == pytest.approx(0.6)


def test_an_mp3_without_a_header_has_its_true_length(tmp_path):
    """Its frames have different sizes, and the first is no measure of the others."""
    sound = np.concatenate([np.zeros(24000, np.int16), prepared_sets.melody("abcabc", 24000)])
    for name, samples in {"quiet.mp3": sound, "loud.mp3": sound[::-1]}.items():
        file = tmp_path / name
        soundfile.write(file, samples, 24000)
        content = file.read_bytes()
        content = content[content.index(content[:2], 2) :]
        assert b"Xing" not in content
        file.write_bytes(content)
        assert reading.seconds(file) == pytest.approx(2.2, abs=0.1)
        assert len(reading.read(file, rate=8000)) == pytest.approx(2.2 * 8000, rel=0.05)
        file.write_bytes(content[: len(content) // 2])
        with pytest.raises(reading.Unreadable, match="cut off"):
            reading.read(file, rate=8000)


def test_offsets_and_inverted_polarity_do_not_change_the_features(tmp_path):
    sound = prepared_sets.melody("abcabc", 16000) / 2**18
    forms = {"plain": sound, "offset": sound + 0.3, "opposite": np.stack([sound, -sound], 1)}
    forms["noise"] = forms["opposite"] * 0
    forms["noise"][::3] = 2**-15
    for name, samples in forms.items():
        soundfile.write(tmp_path / f"{name}.wav", samples, 16000)
    plain, *others, noise = (reading.read(tmp_path / f"{x}.wav", rate=8000) for x in forms)
    for other in others:
        assert abs(np.corrcoef(plain, other)[0, 1]) > 0.99
        assert other.std() == pytest.approx(plain.std(), rel=0.01)
    assert not noise.any()


TABLES = {
    "with a header": "path,text,who\n{0}.wav,Hello you,ann\n{1}.wav,Good bye,bob\n",
    "LJ Speech": "{0}|Mr. You|hello you\n{1}|Good bye|good bye\n",
    "LibriSpeech": "{0} HELLO YOU\n{1} GOOD BYE\n",
    "Common Voice": "client_id\tpath\tsentence\tvotes of some people\n"
    "0a b c d e\t{0}.mp3\tHello, you!\t2 1 0 0 0 0\n0b c d e f\t{1}.mp3\tGood bye\t1 0 0 0 0 0\n",
    "paths and no quotes": "clips\\{0}.wav,Hello, you\nclips\\{1}.wav,good bye\n",
    "a comma in each text": "{0}.wav,Hello, you\n{1}.wav,Good, bye\n",
    "semicolons and a comma in each text": "{0}.wav;Hello, you\n{1}.wav;Good, bye\n",
    "a header and no quotes": "file,text\n{0}.wav,Hello, you\n{1}.wav,Good, bye\n",
    "a space after each comma": "{0}.wav, Hello, you\n{1}.wav, good bye\n",
    "quotes": 'sep=,\nTexts,,\nfile,text,who\n"{0}.wav","Hello,\nyou",ann\n{1}.wav,Good bye,bob\n',
    "paths after texts with commas": "Hello, you\tclips/{0}.wav\nGood, bye\tclips/{1}.wav\n",
    "quotes after a backslash": '{0}.wav,"\\"Hello\\", you"\n{1}.wav,"Good bye"\n',
    "a quote that does not close": '{0}.wav,"Hello, you\n{1}.wav,"Good bye"\n',
}


@pytest.mark.parametrize("form", TABLES)
def test_tables_of_texts_are_read_in_any_form(folder, tmp_path, form):
    table = tmp_path / "texts.csv"
    table.write_text(TABLES[form].format("000", "017"))
    with pytest.warns(UserWarning, match="22 of 24 audio files are left out, such as .*001.wav"):
        recordings = jd.data.sounds.load(folder, table)
    assert [file.stem for file in recordings.files] == ["000", "017"]
    assert recordings.texts == ["hello you", "good bye"]


def test_a_workbook_is_read_with_a_header_and_without(folder, tmp_path):
    rows = [["000.wav", "Hello, you"], ["017.wav", "Good bye"]]
    for header in ([], [["Spoken in May", None], ["file", "text"]]):
        pd.DataFrame(header + rows).to_excel(tmp_path / "a.xlsx", header=False, index=False)
        with pytest.warns(UserWarning, match="22 of 24 audio files are left out"):
            recordings = jd.data.sounds.load(folder, tmp_path / "a.xlsx")
        assert recordings.texts == ["hello you", "good bye"]


def test_a_table_of_texts_may_be_packed_or_parquet(folder, tmp_path):
    frame = pd.DataFrame({"file": ["000.wav", "017.wav"], "text": ["Hello, you", "Good bye"]})
    frame.to_csv(tmp_path / "a.csv.gz")
    frame.to_parquet(tmp_path / "a.parquet")
    for name in "a.csv.gz", "a.parquet":
        with pytest.warns(UserWarning, match="22 of 24 audio files are left out"):
            assert jd.data.sounds.load(folder, tmp_path / name).texts == ["hello you", "good bye"]


def test_of_several_sheets_one_is_chosen(folder, tmp_path):
    with pd.ExcelWriter(tmp_path / "a.xlsx") as book:
        for name, text in {"May": "Hello, you", "June": "Good bye"}.items():
            pd.DataFrame({"file": ["000.wav"], "text": [text]}).to_excel(book, sheet_name=name)
    with pytest.raises(jd.Refused, match="write sheet='May'"):
        jd.data.sounds.load(folder, tmp_path / "a.xlsx")
    with pytest.warns(UserWarning, match="23 of 24 audio files are left out"):
        assert jd.data.sounds.load(folder, tmp_path / "a.xlsx", sheet="June").texts == ["good bye"]


def test_a_text_that_may_end_at_a_comma_is_rejected(folder, tmp_path):
    table = tmp_path / "texts.csv"
    table.write_text("file,text,who\n000.wav,Hello, you,ann\n017.wav,Good bye,bob\n")
    with pytest.raises(jd.Refused, match="row of 000.wav has 4 cells, and others 3: write texts"):
        jd.data.sounds.load(folder, table)


@pytest.mark.parametrize("by", [None, "client_id"])
def test_a_folder_of_common_voice_has_the_texts_that_were_judged_right(folder, tmp_path, by):
    (tmp_path / "clips").mkdir()
    for i in range(4):
        shutil.copy(folder / f"00{i}.wav", tmp_path / "clips")
    head = "client_id\tpath\tsentence\tup_votes\n"
    tables = {
        "clip_durations": "clip\tduration[ms]\n"
        + "".join(f"00{i}.wav\t4{i}20\n" for i in range(4)),
        "invalidated": f"{head}a1\t002.wav\tA wrong text\t0\n",
        "train": f"{head}a1\t000.wav\tHello, you\t2\n",
        "validated": f"{head}a1\t000.wav\tHello, you\t2\nb2\t001.wav\tGood bye\t2\n",
    }
    for name, rows in tables.items():
        (tmp_path / f"{name}.tsv").write_text(rows)
    with pytest.warns(UserWarning, match="2 of 4 audio files are left out"):
        recordings = jd.data.sounds.load(tmp_path, by=by)
    assert recordings.texts == ["hello you", "good bye"]
    assert recordings.names == (["a1", "b2"] if by else [""])


def test_voices_are_named_by_a_column_or_a_folder(folder, tmp_path):
    table = tmp_path / "texts.csv"
    table.write_text(TABLES["with a header"].format("000", "017"))
    with warnings.catch_warnings(action="ignore"):
        recordings = jd.data.sounds.load(folder, table, by="who", column="who")
        assert (recordings.names, recordings.texts) == (["ann", "bob"], ["ann", "bob"])
        with pytest.raises(jd.Refused, match="no column 'voice': it has path, text, who"):
            jd.data.sounds.load(folder, table, by="voice")
        table.write_text(TABLES["LJ Speech"].format("000", "017"))
        with pytest.raises(jd.Refused, match="write the names of the columns above it"):
            jd.data.sounds.load(folder, table, by="who")
    inside = jd.data.sounds.load(folder.parent, by="folder")
    assert inside.names == ["sounds"]


def test_folders_without_recordings_or_texts_are_rejected(folder, tmp_path):
    def refused(message, *arguments):
        with pytest.raises(jd.Refused, match=message):
            jd.data.sounds.load(*arguments)

    refused("is not a folder", tmp_path / "none")
    refused("has no audio files", tmp_path)
    (tmp_path / "1.m4a").touch()
    refused("ffmpeg -i 1.m4a 1.flac", tmp_path)
    (tmp_path / "1.wav").touch()
    refused("1 audio files and no transcripts", tmp_path)
    (tmp_path / "texts.csv").write_text("2.wav,hello\n")
    refused("texts.csv names none of the 1 audio files", tmp_path)


def test_announcements_of_asterisk_are_those_with_a_text(tmp_path):
    with pytest.raises(jd.Refused, match="apt-get install asterisk-core-sounds-en-wav"):
        jd.data.sounds.asterisk(root=tmp_path)
    sounds = tmp_path / "usr/share/asterisk/sounds/en_US_f_Allison"
    (sounds / "digits").mkdir(parents=True)
    (sounds / "silence").mkdir()
    for name in ("beep.wav", "menu.gsm", "menu.wav", "digits/1.gsm", "silence/1.wav"):
        (sounds / name).touch()
    with pytest.raises(jd.Refused, match="apt-get download asterisk-core-sounds-en"):
        jd.data.sounds.asterisk(root=tmp_path)
    catalogue = tmp_path / "usr/share/doc/asterisk-core-sounds-en/core-sounds-en.txt.gz"
    catalogue.parent.mkdir(parents=True)
    catalogue.write_bytes(
        gzip.compress(
            b"; texts\n\nbeep: [tone]\ndigits/1: one\nmenu: Press 1...\nsilence/1: one second"
        )
    )
    recordings = jd.data.sounds.asterisk(root=tmp_path)
    made = {file.name: text for file, text in zip(recordings.files, recordings.texts, strict=True)}
    assert made == {"1.gsm": "one", "menu.wav": "press one"}
    with pytest.raises(jd.Refused, match="language 'de': expected some of en, es, fr, it, ru"):
        jd.data.sounds.asterisk(["de"], root=tmp_path)


@pytest.mark.slow
def test_sets_of_tfds_become_files_once(tmp_path, monkeypatch):
    texts_of_set = prepared_sets.write_speech(tmp_path)
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path))
    options = {"part": "train_clean100", "by": "speaker"}
    recordings = jd.data.sounds.load("tfds:librispeech", **options)
    assert sorted(recordings.texts) == sorted(texts_of_set)
    assert recordings.names == ["0", "1"]
    assert reading.seconds(recordings.files[0]) == pytest.approx(0.8)
    before = recordings.files[0].stat().st_mtime_ns
    again = jd.data.sounds.load("tfds:librispeech", **options)
    assert again.files[0].stat().st_mtime_ns == before
    with pytest.raises(jd.Refused, match="jaxdist data prepare speech_commands"):
        jd.data.sounds.load("tfds:speech_commands")
