"""A GPT-2 with few parameters, and its tokenizer, in a folder."""

from functools import cache

import jax
import numpy as np
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

import jaxdist as jd

TEXT = "It was the best of times, it was the worst of times, it was the age of wisdom.\n"


@cache
def tokenizer():
    """Pairs of bytes, learned from one sentence; 30 of them besides all bytes and the end of a text."""
    made = Tokenizer(models.BPE())
    made.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    made.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=287,
        show_progress=False,
        special_tokens=["<|endoftext|>"],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
    )
    made.train_from_iterator([TEXT] * 3, trainer)
    return made


def write(folder):
    """The model in `model`, and a text in `novel.txt`."""
    model = jd.models.GPT(vocabulary=287, context=128, layers=1, heads=1, width=8)
    params = jax.jit(model.init)(jax.random.key(0), np.zeros((1, 1), np.int32))["params"]
    jd.models.save_pretrained(folder / "model", model, params, tokenizer())
    (folder / "novel.txt").write_text(TEXT * 400)
