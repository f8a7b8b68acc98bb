"""PPO in a loop of its own: each worker makes eight updates from a rollout, and then DiLoCo synchronizes.

An agent starts anywhere in a corridor of seven cells, and is rewarded while it is in the middle three.

It prints:

reward per step: 0.44 in the first rollout, 0.98 with the trained policy
"""

import jax
import jax.numpy as jnp
import optax

import jaxdist as jd

WORKERS, CELLS, EPISODES, HORIZON, UPDATES = 4, 7, 128, 16, 8
algorithm = jd.diloco(optax.sgd(2.0), optax.sgd(0.7, momentum=0.5), period=UPDATES)
optimizer = jd.as_optax(algorithm, axis_name="actor")


def rollout(logits, key):
    """Cells, actions and rewards, each `[HORIZON, EPISODES]`."""

    def move(cell, key):
        action = jax.random.categorical(key, logits[cell])
        following = jnp.clip(cell + 2 * action - 1, 0, CELLS - 1)
        return following, (cell, action, jnp.float32(abs(following - CELLS // 2) <= 1))

    return jax.lax.scan(move, jnp.arange(EPISODES) % CELLS, jax.random.split(key, HORIZON))[1]


def clipped_loss(logits, old_logits, cell, action, advantage):
    """The surrogate objective of PPO."""
    ratio = jnp.exp(jax.nn.log_softmax(logits) - jax.nn.log_softmax(old_logits))[cell, action]
    return -jnp.minimum(ratio * advantage, ratio.clip(0.8, 1.2) * advantage).mean()


def iteration(carry, key):
    """One rollout, and an update for each of its minibatches."""
    old_logits = carry[0]
    cell, action, reward = rollout(old_logits, key)
    returns = jax.lax.cumsum(reward, reverse=True)
    advantage = returns - returns.mean(1, keepdims=True)

    def update(carry, minibatch):
        logits, state = carry
        grads = jax.grad(clipped_loss)(logits, old_logits, *minibatch)
        updates, state = optimizer.update(grads, state, logits)
        return (optax.apply_updates(logits, updates), state), None

    minibatches = [x.T.reshape(UPDATES, -1) for x in (cell, action, advantage)]
    return jax.lax.scan(update, carry, minibatches)[0], reward.mean()


def train(key):
    """The whole training of one worker."""
    logits, keys = jnp.zeros((CELLS, 2)), jax.random.split(key, 41)
    (_, state), rewards = jax.lax.scan(iteration, (logits, optimizer.init(logits)), keys[1:])
    return rewards[0], rollout(optimizer.readout(state), keys[0])[2].mean()


if __name__ == "__main__":
    jd.processes.initialize()  # connects the hosts of a TPU slice; does nothing on a laptop
    # With a device for each worker, write jax.pmap(train, axis_name="actor").
    of_all = jax.jit(jax.vmap(train, axis_name="actor"))
    first, last = map(jnp.mean, of_all(jax.random.split(jax.random.key(0), WORKERS)))
    jd.processes.print_once(
        f"reward per step: {first:.2f} in the first rollout, {last:.2f} with the trained policy"
    )
