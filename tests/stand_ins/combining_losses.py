"""Losses that combine the examples of a batch in other ways than by sums, or only seem to."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen as nn
from jax import lax

from stand_ins.split_losses import N, embed, errors, masked, predict

cross_entropy = optax.softmax_cross_entropy_with_integer_labels


def encode(params, batch):
    return predict(params, batch).sum(1)


def similarity(params, batch):
    return encode(params, batch) @ params["table"][batch["labels"]].sum(1).T


def clip(params, batch):
    logits = similarity(params, batch) * jnp.exp(params["head"][0, 0] - 2)
    labels = jnp.arange(len(logits))
    loss = (cross_entropy(logits, labels) + cross_entropy(logits.T, labels)).mean()
    return loss, {"accuracy": (logits.argmax(1) == labels).mean(), "logits": logits}


def siglip(params, batch):
    logits = similarity(params, batch) + params["head"][0, 1]
    return -jax.nn.log_sigmoid((2 * jnp.eye(len(logits)) - 1) * logits).sum() / len(logits)


def simclr(params, batch):
    views = encode(params, {"tokens": jnp.concatenate([batch["tokens"], batch["labels"]])})
    return optax.losses.ntxent(views, jnp.tile(jnp.arange(len(batch["mask"])), 2), 1.0)


def in_chunks_of_queries(params, batch):
    keys = encode(params, batch)
    return lax.map(lambda query: jax.nn.logsumexp(keys @ query), jnp.tanh(keys)).mean()


def cox(params, batch):
    risks = encode(params, batch).sum(1)[jnp.argsort(batch["reward"])]
    return (lax.cumlogsumexp(risks) - risks).mean()


def ranking(params, batch):
    scores, rewards = encode(params, batch)[:, 0], batch["reward"]
    return jax.nn.softplus(scores - scores[:, None]).mean(where=rewards[:, None] > rewards)


def halves(params, batch):
    chosen, rejected = jnp.split(errors(params, batch).sum(1), 2)
    return -jax.nn.log_sigmoid(0.1 * (chosen - rejected)).mean()


def sinkhorn(params, batch):
    def normalize(_, shares):
        shares /= shares.sum(0)
        return shares / shares.sum(1, keepdims=True)

    logits = encode(params, batch)
    targets = lax.fori_loop(0, 3, normalize, jnp.exp(0.1 * lax.stop_gradient(logits)))
    return optax.softmax_cross_entropy(logits, targets).mean()


def rank(x):
    return np.argsort(np.argsort(x)).astype(x.dtype)


def ranked_on_host(params, batch):
    losses = errors(params, batch).sum(1)
    shape = jax.ShapeDtypeStruct(losses.shape, losses.dtype)
    return (
        losses * jax.pure_callback(rank, shape, lax.stop_gradient(losses), vmap_method="sequential")
    ).mean()


# Only little arithmetic follows the combination.
AFTER_THE_MODEL = {
    "CLIP": clip,
    "SigLIP": siglip,
    "SimCLR": simclr,
    "Cox": cox,
    "ranking": ranking,
    "chunks of queries": in_chunks_of_queries,
    "two halves": halves,
    "beside a masked mean": lambda p, b: siglip(p, b) + masked(p, b),
    "first example": lambda p, b: errors(p, b)[0].mean(),
    "hardest tokens": lambda p, b: lax.top_k(errors(p, b).ravel(), N)[0].mean(),
    "more hard examples than a part has": lambda p, b: lax.top_k(errors(p, b).sum(1), 6)[0].mean(),
    "median": lambda p, b: jnp.median(errors(p, b).sum(1)),
    "time-major": lambda p, b: (errors(p, b).T.ravel().cumsum() ** 2).mean() / 1e3,
    "diagonal": lambda p, b: jnp.diag(similarity(p, b)).mean(),
    "padding that counts": lambda p, b: jnp.cos(jnp.pad(errors(p, b), ((0, 3), (0, 0)))).mean(),
    "Sinkhorn": sinkhorn,
    "callback": ranked_on_host,
}


def grpo(params, batch):
    group = 8
    rewards = batch["reward"].reshape(-1, group)
    gains = (batch["reward"] - rewards.mean(1).repeat(group)) / rewards.std(1).repeat(group)
    losses = jax.nn.softplus(errors(params, batch)) * gains[:, None]
    return (losses * batch["mask"]).sum() / batch["mask"].sum(), {"gains": gains}


def by_group_ids(params, batch):
    groups = batch["labels"][:, 0]
    sums = jax.ops.segment_sum(batch["reward"], groups, len(groups))
    return (errors(params, batch).sum(1) * (batch["reward"] - sums[groups])).mean()


def classify(params, x):
    return jnp.tanh(x @ params["table"]) @ params["head"]


def mixup(params, batch, key):
    share_key, order_key = jax.random.split(key)
    share = jax.random.beta(share_key, 1.0, 1.0)
    order = jax.random.permutation(order_key, len(batch["mask"]))
    logits = classify(params, share * batch["mask"] + (1 - share) * batch["mask"][order])
    labels = batch["labels"][:, 0]
    losses = share * cross_entropy(logits, labels) + (1 - share) * cross_entropy(
        logits, labels[order]
    )
    return losses.mean()


def cutmix(params, batch, key):
    is_own = jnp.arange(N) < jax.random.randint(key, (), 1, N)
    targets = jax.nn.one_hot(batch["labels"][:, 0], N)
    targets = is_own.mean() * targets + (1 - is_own.mean()) * targets[::-1]
    logits = classify(params, jnp.where(is_own, batch["mask"], batch["mask"][::-1]))
    return optax.softmax_cross_entropy(logits, targets).mean()


def mixup_or_cutmix(params, batch, key):
    choice, key = jax.random.split(key)
    return lax.cond(jax.random.bernoulli(choice), mixup, cutmix, params, batch, key)


def pairs_from_halves(params, batch):
    chosen, rejected = (
        errors(params, {name: jnp.split(x, 2)[i] for name, x in batch.items()}) for i in range(2)
    )
    return -jax.nn.log_sigmoid((chosen - rejected).sum(1)).mean()


def rolled_in_time_major(params, batch):
    weights = jnp.roll(batch["mask"], 1, 0).T.ravel()
    states = embed(params, batch).swapaxes(0, 1).reshape(-1, N)
    return (jnp.square(states @ params["head"]).sum(1) * weights).mean()


def by_positions(params, batch):
    table = jnp.tile(params["head"], (8, 1)) * jnp.linspace(1, 2, 8 * N)[:, None]
    return jnp.square(classify(params, batch["mask"] + table[: len(batch["mask"])])).mean()


def centered_in_loop(params, batch):
    def center(carry):
        return carry[0] + 1, carry[1] - 0.5 * carry[1].mean(0)

    _, x = lax.while_loop(lambda carry: carry[0] < 2, center, (0, batch["mask"]))
    return jnp.square(classify(params, x)).mean()


# The combination needs no weights.
BEFORE_THE_MODEL = {
    "loop over all rows": centered_in_loop,
    "GRPO": grpo,
    "mixup": mixup,
    "cutmix": cutmix,
    "mixup or cutmix": mixup_or_cutmix,
    "group ids": by_group_ids,
    "pairs from two halves": pairs_from_halves,
    "neighbors": lambda p, b: masked(p, b | {"labels": jnp.roll(b["labels"], 1, 0)}),
    "rolled in time-major": rolled_in_time_major,
    "a number in every row": lambda p, b: errors(p, b).mean() * b["reward"][0],
    "real and fake halves": lambda p, b: (
        errors(p, b) * jnp.repeat(jnp.float32([1, -2]), len(b["mask"]) // 2)[:, None]
    ).mean(),
    "table of positions": by_positions,
}


def dropout(key, x):
    return x * jax.random.bernoulli(key, 0.5, x.shape)


def concatenated_pairs(params, batch):
    both = {name: jnp.concatenate([batch[name], batch["labels"]]) for name in ("tokens", "labels")}
    losses = errors(params, both).sum(1)
    count = len(batch["mask"])
    return -jax.nn.log_sigmoid(losses[:count] - losses[count:]).mean()


def time_major(params, batch):
    x = (embed(params, batch).swapaxes(0, 1).reshape(-1, N) @ params["head"]).reshape(N, -1, N)
    return jax.nn.logsumexp(jnp.einsum("sbd,tbd->bst", x, x), -1).mean()


def transformer(params, batch):
    def layer(x, weights):
        x += nn.dot_product_attention(*[x[:, :, None]] * 3)[:, :, 0]
        return jax.nn.gelu(x.reshape(-1, N) @ weights).reshape(x.shape), None

    token = jnp.tile(params["head"][None, :1], (len(batch["mask"]), 1, 1))
    x = jnp.concatenate([token, embed(params, batch)], 1)
    x, _ = lax.scan(jax.checkpoint(layer), x, jnp.stack([*params.values()]))
    return cross_entropy(x[:, 1:], batch["labels"]).mean()


def in_fixed_chunks(params, batch):
    chunks = embed(params, batch).reshape(2, -1, N), batch["labels"].reshape(2, -1)
    sums = lax.map(lambda x: cross_entropy(x[0] @ params["head"], x[1]).sum(), chunks)
    return sums.sum() / batch["labels"].size


def with_remainder(params, batch):
    return lax.map(lambda example: errors(params, example).mean(), batch, batch_size=3).mean()


def scattered(params, batch):
    rows = jnp.arange(len(batch["mask"]))
    logits = encode(params, batch).at[rows, batch["labels"][:, 0]].add(-1)
    return (logits @ params["head"])[np.arange(len(rows)), logits.argmax(1)].mean()


# The trace shows that these keep the examples apart.
SEPARATE = {
    "concatenated pairs": concatenated_pairs,
    "indexed by row": scattered,
    "time-major": time_major,
    "transformer": transformer,
    "adjacent pairs": lambda p, b: jnp.tanh(errors(p, b)[::2] - errors(p, b)[1::2]).mean(),
    "fixed chunks": in_fixed_chunks,
    "map with a remainder": with_remainder,
    "reshaped and back": lambda p, b: (
        (embed(p, b).reshape(2, -1, N) @ p["head"]).reshape(-1, N, N)[..., 0] * b["mask"]
    ).mean(),
}


def manifold_mixup(params, batch, key):
    states = embed(params, batch)
    order = jax.random.permutation(key, len(states))
    return jnp.square((0.7 * states + 0.3 * states[order]) @ params["head"]).mean()


def two_heads(params, batch):
    first, second = jnp.split(embed(params, batch), 2)
    return jnp.square(first @ params["head"]).mean() + (second @ params["table"]).mean()


def in_weighted_chunks(params, batch):
    chunks = embed(params, batch).reshape(2, -1, N), jnp.float32([1, 3])
    return lax.map(lambda x: x[1] * jnp.square(x[0] @ params["head"]).mean(), chunks).sum()


# One combination, which a layer follows.
INSIDE_THE_MODEL = {
    "manifold mixup": manifold_mixup,
    "two heads": two_heads,
    "weighted chunks": in_weighted_chunks,
}


def along_time(params, batch):
    x = embed(params, batch)
    return lax.scan(lambda h, x: (jnp.tanh(h @ params["head"] + x), h), x[0] * 0, x)[1].mean()


def with_capacity(params, batch, *, parts=1):
    """Each expert takes a share of the tokens, and drops the later ones."""

    def layer(x, scale):
        gates = jax.nn.softmax(scale * x @ params["table"])
        chosen = jax.nn.one_hot(gates.argmax(-1), N)
        is_kept = (chosen * chosen.cumsum(0)).sum(1) <= len(x) // N
        return x + (is_kept * gates.max(-1))[:, None] * (x @ params["head"]), None

    def apply_layers(x):
        return lax.scan(layer, x, jnp.float32([1, 2]))[0]

    x = embed(params, batch).reshape(-1, N)
    x = jnp.concatenate([*map(apply_layers, jnp.split(x, parts))]) if parts > 1 else apply_layers(x)
    return jnp.square(x).sum(1).mean(where=batch["mask"].ravel() > 0)
