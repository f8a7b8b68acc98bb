"""Translation: texts of any form, what is held out, and placeholders that survive an untrained model."""

import json
import tempfile
import zipfile
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pandas as pd
import polib
import pytest
import tensorflow_datasets as tfds
from stand_ins import prepared_sets

import jaxdist as jd
from jaxdist.tasks.machine_translation import parallel_texts
from jaxdist.tasks.machine_translation.beam_search import beam_search


def write_table(folder):
    """Writes a table of texts in three languages; returns its path."""
    prepared_sets.write_translations(folder / "texts.tsv")
    return folder / "texts.tsv"


def read_table():
    """Its texts, and their translations by language."""
    with tempfile.TemporaryDirectory() as folder:
        rows = [line.split("\t") for line in write_table(Path(folder)).read_text().splitlines()]
    return {name: {row[0]: row[i] for row in rows[1:]} for i, name in enumerate(rows[0])}


TEXTS = read_table()
ENGLISH, GERMAN, FRENCH = [*TEXTS["en"]], TEXTS["de"], TEXTS["fr"]


@pytest.fixture(scope="module")
def task(tmp_path_factory):
    return jd.tasks.translation(
        write_table(tmp_path_factory.mktemp("texts")),
        languages=("de", "fr"),
        vocabulary=300,
        length=20,
        layers=1,
        width=32,
        batch_size=4,
        beams=2,
    )


@pytest.fixture(scope="module")
def params(task):
    return jax.jit(task.init)(jax.random.key(0))


def test_texts_are_the_same_from_catalogues_wheels_and_aligned_files(tmp_path):
    languages = {"de": GERMAN, "fr": FRENCH}
    catalogue = polib.POFile()
    catalogue.metadata = {"Content-Type": "text/plain; charset=utf-8"}
    catalogue.extend(polib.POEntry(msgid=x, msgstr=y) for x, y in GERMAN.items())
    catalogue.append(polib.POEntry(msgid="Guess", msgstr="Raten", flags=["fuzzy"]))
    catalogue.save(str(tmp_path / "de.po"))
    catalogue.save_as_mofile(str(tmp_path / "django.mo"))
    jed = {"": {"language": "fr"}} | {f"menu\x04{x}": [y] for x, y in FRENCH.items()}
    with zipfile.ZipFile(tmp_path / "program.whl", "w") as wheel:
        wheel.write(tmp_path / "django.mo", "program/locale/de_DE/LC_MESSAGES/django.mo")
        wheel.writestr("program/locale/fr_FR/LC_MESSAGES/program.json", json.dumps(jed))
        wheel.writestr("program/package.json", "{}")
    for name, texts in {"en": {x: x for x in ENGLISH}, **languages}.items():
        (tmp_path / f"texts.{name}").write_text("\n".join(texts[x] for x in ENGLISH), "utf-8")
    assert parallel_texts.load(tmp_path / "de.po", ["de"]).translations == {"de": GERMAN}
    aligned = [tmp_path / f"texts.{name}" for name in ("en", "de", "fr")]
    for file in (tmp_path / "program.whl", aligned, write_table(tmp_path)):
        assert parallel_texts.load(file, ["de", "fr"]).translations == languages


def test_catalogues_are_read_as_they_declare(tmp_path):
    """The encoding of gettext's, and the tables and plurals of Jed 1 and of what was before it."""
    header = 'msgid ""\nmsgstr "Content-Type: text/plain; charset=ISO-8859-2\\n"\n\n'
    rest = 'msgid "File"\nmsgid_plural "Files"\nmsgstr[0] "Źródło"\nmsgstr[1] "Źródła"\n'
    (tmp_path / "pl.po").write_text(header + rest, "iso-8859-2")
    forms = {"plural_forms": "nplurals=2; plural=(n != 1);"}
    old = {"": forms, "File": ["Files", "Źródło", "Źródła"], "Save": [None, "Zapisz"]}
    new = {"": forms, "File": ["Źródło", "Źródła"], "Save": ["Zapisz"]}
    for name, jed in {"old": old, "new": {"locale_data": {"messages": new}}}.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "pl.json").write_text(json.dumps(jed))
    both = {"File": "Źródło", "Files": "Źródła"}
    for name, wanted in {
        "pl.po": both,
        "old": {**both, "Save": "Zapisz"},
        "new": {"File": "Źródło", "Save": "Zapisz"},
    }.items():
        assert parallel_texts.load(tmp_path / name, ["pl"]).translations == {"pl": wanted}


def test_each_text_of_a_table_is_kept_letter_by_letter_however_it_was_saved(tmp_path):
    rows = {
        "Save": "Sichern",
        "save": "sichern",
        "Delete, or keep?": "Löschen …",
        "Two\u2028lines\x85of text": 'Zwei\n"Zeilen"',
    }
    frame = pd.DataFrame({"en": rows.keys(), "de": rows.values()})
    frame.to_excel(tmp_path / "texts.xlsx", index=False)
    frame.to_csv(tmp_path / "TEXTS.CSV", index=False, sep=";")
    frame.to_csv(tmp_path / "texts.txt", index=False, sep="\t", encoding="utf-16")
    declared = "sep=;\n" + (tmp_path / "TEXTS.CSV").read_text("utf-8")
    (tmp_path / "declared.csv").write_text(declared, "utf-8")
    for name in ("texts.xlsx", "TEXTS.CSV", "texts.txt", "declared.csv"):
        assert parallel_texts.load(tmp_path / name, ["de"]).translations == {"de": rows}
    with pytest.raises(jd.Refused, match="has no sheet 'May'"):
        parallel_texts.load(tmp_path / "texts.xlsx", ["de"], sheet="May")


def test_held_out_texts_are_in_no_language_of_the_training(task):
    test = task.evaluations["test"]
    (batch,) = test.batches()
    assert (batch["source"][0] == batch["source"][1]).all()
    held_out = {tuple(row[row > 0]) for row in batch["source"][0]}
    assert len(held_out) == len(ENGLISH) // 10
    rows = task.stream.examples
    trained = [
        tuple(row[parts == number])
        for row, parts in zip(rows["source"], rows["source_parts"], strict=True)
        for number in range(1, parts.max() + 1)
    ]
    assert len(trained) == 2 * (len(ENGLISH) - len(held_out))
    assert not {*trained} & held_out
    # Each token of a translation but the first is predicted, and nothing else.
    tokens = (rows["target"] > 0).sum() - len(trained)
    assert (rows["weight"] > 0).sum() == tokens


def test_the_reference_translations_have_the_best_chrf(task):
    test = task.evaluations["test"]
    (batch,) = test.batches()
    texts = parallel_texts.held_out({"de": GERMAN, "fr": FRENCH})
    known = jd.tasks.subwords.from_json(task.metadata["subwords"])
    rows = {name: x.reshape(-1, *x.shape[2:]) for name, x in batch.items()}

    def written(name, pairs):
        made = known.pairs({text: pairs[text] for text in texts}, name)
        return [target[1:] for _, target in made]

    german, french = written("de", GERMAN), written("fr", FRENCH)
    right = test.compute({**rows, "tokens": [*german, *french]})
    assert right == pytest.approx({"chrf": 100, "chrf_de": 100, "chrf_fr": 100})
    mixed = test.compute({**rows, "tokens": [*german, *german]})
    assert mixed["chrf_de"] == pytest.approx(100)
    assert mixed["chrf_fr"] < 80


def test_icons_are_kept_wherever_they_stand(task):
    known = jd.tasks.subwords.from_json(task.metadata["subwords"])
    icons = "".join(map(chr, range(0xE0FF, 0xE104)))
    text, translated = f"{icons[:3]} Save {icons[3:]} files", f"{icons} Dateien speichern"
    [(source, target)] = known.pairs({text: translated}, "de")
    (tokens,), (placeholders,) = known.sources([text])
    assert [x for x in tokens.tolist() if x] == source
    assert known.text(source, placeholders) == text
    assert known.text(target[1:], placeholders) == translated


@pytest.mark.slow
def test_placeholders_survive_even_a_model_that_knows_nothing(task, params):
    metadata = json.loads(json.dumps(task.metadata))
    model = SimpleNamespace(metadata=metadata, predict=partial(task.predict, params))
    texts = ["{user} deletes %(count)d of %s", "<b>Save</b>", "Nothing"]
    for text, made in zip(texts, jd.tasks.translate(model, texts, to="fr"), strict=True):
        for placeholder in ("{user}", "%(count)d", "%s", "<b>", "</b>"):
            assert made.count(placeholder) == text.count(placeholder)
    with pytest.raises(jd.Refused, match="expected one of de, fr"):
        jd.tasks.translate(model, texts, to="it")


@pytest.mark.slow
def test_the_texts_of_a_file_are_translated_row_by_row(task, params, tmp_path):
    model = SimpleNamespace(metadata=task.metadata, predict=partial(task.predict, params))
    texts, file = ["Save %s", "{user} quits"], tmp_path / "new.csv"
    file.write_text(f"text,fr\n{texts[0]},a\n{'q z ' * 200},b\n{texts[1]},c\n")
    made = jd.tasks.predict_file(model, file, language="fr", judged=True)
    first, second = jd.tasks.translate(model, texts, to="fr")
    assert (made.outputs, made.truth) == ([first, None, second], ["a", "b", "c"])
    assert "%s" in first
    assert made.problems[1].endswith("subwords")
    with pytest.raises(jd.Refused, match="write --language de"):
        jd.tasks.predict_file(model, file)


@pytest.mark.slow
def test_texts_in_a_row_and_tokens_one_by_one_have_the_logits_of_whole_texts():
    model = jd.models.EncoderDecoder(vocabulary=11, length=4, layers=1, heads=2, width=8)
    draw = np.random.default_rng(0)
    source, target = draw.integers(1, 11, (2, 3, 4))
    source[0, 2:] = 0
    parts = np.repeat([[1, 2, 3]], 4, axis=1)

    def all_ways(key):
        params = model.init(key, source, target)
        in_a_row = model.apply(
            params,
            source.reshape(1, -1),
            target.reshape(1, -1),
            source_parts=np.where(source.reshape(1, -1) > 0, parts, 0),
            target_parts=parts,
        )
        memory = model.apply(params, source, method=model.encode)
        past = model.apply(params, memory, method=model.room)
        steps = []
        for place, tokens in enumerate(target.T):
            logits, past = model.apply(
                params, tokens, jnp.int32(place), memory, past, method=model.next_logits
            )
            steps.append(logits)
        whole = model.apply(params, source, target)
        return whole, in_a_row.reshape(whole.shape), jnp.stack(steps, 1)

    whole, in_a_row, steps = jax.jit(all_ways)(jax.random.key(0))
    np.testing.assert_allclose(in_a_row, whole, atol=1e-5)
    np.testing.assert_allclose(steps, whole, atol=1e-5)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "pip download --no-deps -d catalogues django"),
        ({"file": "texts.tsv", "languages": ["it"]}, "has no column 'it'"),
        ({"file": "plain.tsv", "languages": ["de"]}, "write a line with the names of all columns"),
        ({"file": "texts.tsv", "languages": ["en"]}, "expected those to translate en into"),
        ({"file": ["a.en", "a.de"], "languages": ["de"]}, "expected a translation for each line"),
        ({"file": "none.po", "languages": ["de"]}, "no such file"),
        ({"file": "texts.tsv", "languages": ["de", "fr"], "workers": 3}, "one for each language"),
    ],
)
def test_unreadable_input_gives_a_one_line_error(tmp_path, monkeypatch, options, message):
    monkeypatch.chdir(tmp_path)
    write_table(tmp_path)
    (tmp_path / "a.en").write_text("Save\nDelete")
    (tmp_path / "plain.tsv").write_text("Save\tSichern\nDelete\tEntfernen\n")
    (tmp_path / "a.de").write_text("Sichern")
    with pytest.raises(jd.Refused, match=message) as refused:
        jd.tasks.translation(**options)
    assert "\n" not in str(refused.value)


@pytest.mark.slow
def test_more_beams_find_texts_that_are_at_least_as_probable():
    table = jax.nn.log_softmax(jax.random.normal(jax.random.key(1), (9, 7, 7)) * 2.0)
    first = jnp.arange(9) % 7

    def score(beams):
        def step(state, tokens, place):
            return jnp.take_along_axis(state, tokens[:, None, None], axis=1)[:, 0], state

        texts = beam_search(step, table, first, length=4, end=0, beams=beams, penalty=0)
        before = jnp.concatenate([first[:, None], texts[:, :-1]], 1)
        chances = table[jnp.arange(9)[:, None], before, texts]
        ended = (before == 0) & (jnp.arange(4) > 0)[None]
        return jnp.where(ended, 0, chances).sum(1)

    greedy, wide = jax.jit(lambda: (score(1), score(49)))()
    assert (wide >= greedy - 1e-5).all()
    assert (wide > greedy + 1e-3).any()


def test_a_text_has_each_required_token_once_and_none_of_the_others():
    likely = jnp.array([9.0, 0, 0, 0, 5])  # the end, three tokens that may be required, and another

    def step(state, tokens, place):
        return jnp.broadcast_to(likely[None], (len(tokens), 5)), state

    required = jnp.array([[True, True, True], [False, True, False], [False, False, False]])
    texts = jax.jit(
        lambda first: beam_search(
            step, (), first, length=3, end=0, beams=2, required=required, first_required=1
        )
    )(jnp.full(3, 4))
    counts = (np.asarray(texts)[:, :, None] == np.arange(1, 4)).sum(1)
    np.testing.assert_array_equal(counts, required)


@pytest.mark.slow
def test_a_set_of_tfds_has_the_texts_of_a_table(tmp_path):
    features = {name: tfds.features.Text() for name in ("en", "de")}
    examples = [{"en": text, "de": translated} for text, translated in GERMAN.items()]
    prepared_sets.write_texts(tmp_path, "wmt", features, {"train": examples})
    loaded = parallel_texts.load("tfds:wmt", ["de"], data_dir=tmp_path)
    assert loaded.translations == {"de": GERMAN}
