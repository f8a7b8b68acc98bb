"""Chats and images are records of their own, and train privately at sites."""

from functools import partial

import jax
import numpy as np
import pytest
from PIL import Image
from private_runs import experiment
from stand_ins import small_llama
from stand_ins.small_llama import MODEL, chat
from support import joint_jobs

import jaxdist as jd
from configs import image_folder, language_model
from jaxdist.cli import export
from jaxdist.storage import privacy_statement

pytestmark = [
    pytest.mark.usefixtures("standard_promotion"),
    pytest.mark.medium,
    # The step silences this warning of jax-privacy, but sites in threads share their filters.
    pytest.mark.filterwarnings("ignore:.*global_norm:DeprecationWarning"),
]
CHATS = [chat(f"q{number}", "a" * (1 + number)) for number in range(12)]
VIT = jd.models.ViT(patch=4, layers=1, heads=1, width=4, classes=3, class_token=True)
CLASSES = ("dark", "light", "absent")


def make_chat_task(file, chats, **options):
    small_llama.write_chats(file, chats)
    return jd.tasks.text(
        2,
        model=MODEL,
        tokenizer=small_llama.tokenizer(),
        file=file,
        context=64,
        **{"private": True, **options},
    )


def read_all(task):
    indices = np.sort(np.concatenate(task.stream.order.shards))
    return task.stream.read(indices, np.random.default_rng(0))


def write_images(folder, count=12):
    for number in range(count):
        place = folder / CLASSES[number % 2]
        place.mkdir(parents=True, exist_ok=True)
        Image.new("L", (12, 12), 200 * (number % 2) + number).save(place / f"{number}.png")
    return folder


def test_another_chat_changes_only_its_own_row_and_not_the_exported_stop_tokens(tmp_path):
    template = small_llama.TEMPLATE.replace(
        "'<|im_end|>\n'", "('<|im_start|>' if m.content == 'rare' else '<|im_end|>')"
    )
    make = partial(make_chat_task, chat_template=template)
    others = [*CHATS[:-1], chat("q", "rare")]
    first = make(tmp_path / "a.jsonl", CHATS)
    second = make(tmp_path / "b.jsonl", others)
    assert (
        first.metadata
        == second.metadata
        != make(tmp_path / "c.jsonl", others, private=False).metadata
    )
    assert not first.evaluations
    for name, rows in read_all(first).items():
        assert len(rows) == len(CHATS)
        np.testing.assert_array_equal(rows[:-1], read_all(second)[name][:-1])


def test_the_loss_is_the_mean_over_chats_of_the_mean_over_their_answers(tmp_path):
    task = make_chat_task(tmp_path / "a.jsonl", CHATS)
    params = small_llama.random_params(MODEL)
    batch = read_all(task)
    logits = np.asarray(jax.jit(task.predict)(params, batch["tokens"][:, :-1]), np.float64)
    chosen = np.take_along_axis(logits, batch["tokens"][:, 1:, None], -1)[..., 0]
    expected = np.mean(np.log(np.exp(logits).sum(-1)) - chosen, 1, where=batch["weight"] > 0).mean()
    assert float(jax.jit(task.loss_fn)(params, batch, None)[0]) == pytest.approx(expected, rel=1e-5)


def test_all_images_are_trained_on_and_a_damaged_one_has_no_substitute(tmp_path):
    task = jd.tasks.image_folder(
        write_images(tmp_path), model=VIT, side=8, classes=CLASSES, private=True
    )
    intact = read_all(task)
    digest = task.data_digest()
    assert sorted(intact["image"][:, 0, 0, 0] % 200) == list(range(12))
    assert list(task.evaluations) == ["train"]
    assert task.clip_norm is None  # Only that of a last layer is known.

    (tmp_path / "dark" / "0.png").write_bytes(b"damaged")
    with pytest.warns(jd.ResultWarning, match="0.png is left out"):
        batch = read_all(task)
    np.testing.assert_array_equal(batch["image"][1:], intact["image"][1:])
    key = jax.random.key(0)
    assert jax.jit(task.loss_fn)(task.init(key), jax.tree.map(lambda x: x[:1], batch), key)[0] == 0
    assert task.data_digest() != digest


def test_what_would_come_from_the_data_is_rejected(tmp_path):
    images = partial(jd.tasks.image_folder, write_images(tmp_path), model=VIT, side=8)
    for words, make in {
        "not taken from the folders": partial(images, private=True),
        "labels may not decide": partial(images, private=True, classes=CLASSES, split="by_label"),
        "test set come from the images": lambda: experiment(images()),
        "needs chats": partial(language_model.experiment, epsilon=3),
        "off without its epsilon": partial(language_model.experiment, ledger="a"),
        "privacy is off": partial(image_folder.experiment, folder=tmp_path, clip_norm=2),
    }.items():
        with pytest.raises(jd.Refused, match=words):
            make()


def train_two_sites(root, make_experiment, unit):
    def train_site(site):
        private = make_experiment(
            site=site, sites=2, min_sites=2, steps=4, epsilon=1, ledger=str(root / f"{site}.ledger")
        )
        jd.train(private, root / str(site), verbose=False)
        return jd.load_model(root / str(site))

    models = joint_jobs.together(partial(train_site, 0), partial(train_site, 1))
    jax.tree.map(np.testing.assert_array_equal, *[model.params for model in models])
    for site, model in enumerate(models):
        assert f"one {unit}, and there are {12 - site}" in model.privacy
        assert "4 steps" in model.privacy
    return models[0]


@pytest.mark.slow
def test_two_sites_tune_lora_privately_and_export_the_statement(tmp_path):
    base = tmp_path / "base"
    jd.models.save_pretrained(
        base, MODEL, small_llama.random_params(MODEL), small_llama.tokenizer()
    )

    def make_experiment(site, **options):
        file = small_llama.write_chats(tmp_path / f"{site}.jsonl", CHATS[site:])
        return language_model.experiment(
            model=str(base),
            file=(str(file),),
            lora=2,
            context=64,
            period=2,
            folder=str(tmp_path / "shared"),
            site=site,
            **options,
        )

    model = train_two_sites(tmp_path, make_experiment, "chat")
    for kind in ("adapter", "transformers"):
        export.run(tmp_path / "0", to=tmp_path / kind, **{kind: True})
        assert (tmp_path / kind / privacy_statement.FILE).read_text().strip() == model.privacy


@pytest.mark.slow
def test_two_sites_train_a_last_layer_privately(tmp_path):
    params = jax.jit(VIT.init)(jax.random.key(0), np.zeros((1, 8, 8, 3), np.float32))["params"]
    jd.models.save_pretrained(tmp_path / "base", VIT, params)

    def make_experiment(site, **options):
        folder = write_images(tmp_path / f"images{site}", 12 - site)
        return image_folder.experiment(
            folder=folder,
            pretrained=str(tmp_path / "base"),
            side=8,
            classes=CLASSES,
            algorithm="federated",
            local_steps=2,
            shared_folder=str(tmp_path / "shared"),
            site=site,
            **options,
        )

    assert train_two_sites(tmp_path, make_experiment, "image").params["logits"]["bias"].all()
