"""A Llama with few parameters, a tokenizer with a chat template, and chats."""

import json

import jax
import numpy as np
from flax.core import FrozenDict
from tokenizers import Tokenizer

import jaxdist as jd
from stand_ins import small_gpt

START, END = 287, 288
MODEL = jd.models.Llama(
    vocabulary=289,
    context=160,
    layers=2,
    heads=4,
    kv_heads=2,
    width=16,
    hidden=24,
    special_tokens=FrozenDict(eos_token_id=END),
)
TEMPLATE = (
    "{% for m in messages %}{{ '<|im_start|>' + m.role + '\n' + m.content + '<|im_end|>\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
)


def tokenizer(template=TEMPLATE):
    """That of the small GPT, with two tokens for chats."""
    made = Tokenizer.from_str(small_gpt.tokenizer().to_str())
    made.add_special_tokens(["<|im_start|>", "<|im_end|>"])
    made.chat_template = template
    return made


def random_params(model, seed=0):
    """Parameters of which none is 0 or 1, large enough that every layer changes the logits."""
    shapes = jax.eval_shape(model.init, jax.random.key(0), np.zeros((1, 1), np.int32))["params"]
    draw = np.random.default_rng(seed)

    def drawn(path, x):
        return draw.normal(path[-1].key == "scale", 0.25, x.shape).astype(np.float32)

    return jax.tree.map_with_path(drawn, shapes)


def chat(*turns):
    """The messages of a user and an assistant who take turns."""
    return [{"role": ("user", "assistant")[i % 2], "content": x} for i, x in enumerate(turns)]


def write_chats(file, chats):
    """Writes one chat on each line, and returns the file."""
    file.write_text("".join(json.dumps({"messages": x}) + "\n" for x in chats), "utf-8")
    return file
