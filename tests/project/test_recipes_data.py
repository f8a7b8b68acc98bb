"""Recipes for data that other libraries load: Grain, PyTorch, Hugging Face, and a function of the epoch."""

import grain
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample

import jaxdist as jd
from jaxdist.data import digits, split

DATA = digits.load()
EXAMPLES = {"image": DATA.train_images, "label": DATA.train_labels}


def assert_goes_on(make):
    """A stream made anew goes on at step 130, in the second epoch, with what the first would give."""
    stream, anew = make(), make()
    whole = [stream.batch(step) for step in range(134)]
    for step in (0, 130, 131, 132, 133):
        batch = anew.batch(step)
        assert batch["image"].shape == (8, 2, 8, 8, 1)
        for name, leaf in batch.items():
            np.testing.assert_array_equal(leaf, whole[step][name])


def test_the_recipe_for_grain_works():
    data = DATA

    def make():
        examples = [
            {"image": image, "label": label}
            for image, label in zip(data.train_images, data.train_labels, strict=True)
        ]
        dataset = grain.MapDataset.source(examples).shuffle(seed=0).repeat().batch(16)
        stream = jd.data.from_grain(dataset, workers=8)  # two examples of each batch a worker
        return stream

    assert_goes_on(make)


@pytest.mark.slow
def test_the_recipe_for_a_source_for_each_worker_works():
    data = DATA
    examples = [
        {"image": image, "label": label}
        for image, label in zip(data.train_images, data.train_labels, strict=True)
    ]

    def make():
        shards = split.by_label(data.train_labels, 8, seed=0)
        datasets = [
            grain.MapDataset.source([examples[i] for i in shard]).shuffle(seed=0).repeat().batch(2)
            for shard in shards
        ]
        stream = jd.data.from_grain(datasets)  # worker i sees the i-th shard only
        return stream

    assert_goes_on(make)
    stream = make()
    for worker, shard in enumerate(split.by_label(data.train_labels, 8, seed=0)):
        seen = {int(x) for step in range(20) for x in stream.batch(step)["label"][worker]}
        assert seen <= {int(x) for x in data.train_labels[shard]}


@pytest.mark.interop
def test_the_recipe_for_torch_works():
    torch = pytest.importorskip("torch", reason="torch is not installed")
    data = DATA

    def make():
        images, labels = torch.tensor(data.train_images), torch.tensor(data.train_labels)
        examples = [{"image": x, "label": y} for x, y in zip(images, labels, strict=True)]
        loader = torch.utils.data.DataLoader(
            examples, batch_size=16, shuffle=True, generator=torch.Generator().manual_seed(0)
        )
        stream = jd.data.from_torch(loader, workers=8)
        return stream

    assert_goes_on(make)


@pytest.mark.interop
def test_the_recipe_for_hugging_face_works():
    datasets = pytest.importorskip("datasets", reason="datasets is not installed")

    def make():
        examples = datasets.Dataset.from_dict({k: v.tolist() for k, v in EXAMPLES.items()})
        examples = examples.to_iterable_dataset(num_shards=4)

        def epoch_of(epoch):
            mixed = examples.shuffle(seed=epoch, buffer_size=500)
            return mixed.with_format("numpy").batch(16, drop_last_batch=True)

        stream = jd.data.from_iterable(epoch_of, workers=8)
        return stream

    assert_goes_on(make)


def test_the_recipe_for_a_function_of_the_epoch_works():
    data = DATA

    def make():
        def batches(epoch):
            order = np.random.default_rng((0, epoch)).permutation(len(data.train_labels))
            for rows in np.split(order[: len(order) // 16 * 16], len(order) // 16):
                yield {"image": data.train_images[rows], "label": data.train_labels[rows]}

        stream = jd.data.from_iterable(batches, workers=8)
        return stream

    assert_goes_on(make)


LENGTHS = (8, 1, 2, 3)


def sentences():
    """Four sentences of random words, filled up with word 0, as the rows of one batch."""
    words = np.random.default_rng(0).integers(1, 5, size=(4, 9))
    return np.where(np.arange(9) <= np.array(LENGTHS)[:, None], words, 0)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("workers", "accumulate"),
    sample([(1, 1), (1, 4), (2, 1), (2, 2), (4, 1), (8, 1)], [(2, 2)]),
)
def test_the_recipe_for_sentences_of_any_length_works(workers, accumulate):
    table = jax.random.normal(jax.random.key(0), (5, 5))  # the logits of the next word by this one
    tokens = np.concatenate([sentences()] * 2)

    def with_weights(tokens):
        words, following = tokens[:, :-1], tokens[:, 1:]
        # Of the whole batch, before its rows are dealt to the workers.
        return {"word": words, "next": following, "weight": jd.data.mask_weights(following != 0)}

    def loss_fn(table, batch, key):
        losses = optax.softmax_cross_entropy_with_integer_labels(
            table[batch["word"]], batch["next"]
        )
        return jnp.mean(batch["weight"] * losses), {}

    stream = jd.data.from_iterable(lambda epoch: [with_weights(tokens)], workers=workers)
    trainer = jd.execute(
        jd.all_reduce(optax.sgd(0.1)), loss_fn, workers=workers, accumulate=accumulate
    )
    state, metrics = trainer.step(trainer.init(table), stream.batch(0))

    def over_words(table):
        """The mean over all words, one by one."""
        pairs = [(row[i], row[i + 1]) for row in tokens for i in range(8) if row[i + 1]]
        return -jnp.stack([jax.nn.log_softmax(table[a])[b] for a, b in pairs]).mean()

    expected, slope = jax.value_and_grad(over_words)(table)
    np.testing.assert_allclose(metrics["loss"], expected, rtol=1e-6)
    np.testing.assert_allclose(trainer.readout(state), table - 0.1 * slope, rtol=1e-5, atol=1e-6)
