"""PPO in a loop of its own: each worker makes eight updates from a rollout, and then DiLoCo synchronizes.

An agent starts anywhere in a corridor of seven cells, and is rewarded while it is in the middle three.

It prints:

reward per step: 0.44 in the first rollout, 0.98 with the trained policy
"""

import jax
import jax.numpy as jnp
import optax

import jaxdist as jd

WORKERS = 4
CELLS = 7
EPISODES = 128  # in one rollout of a worker
HORIZON = 16  # the steps of an episode
UPDATES = 8  # from each rollout
ITERATIONS = 40

algorithm = jd.diloco(optax.sgd(2.0), optax.sgd(0.7, momentum=0.5), period=UPDATES)
optimizer = jd.as_optax(algorithm, axis_name="actor")


def rollout(logits, key):
    """Cells, actions and rewards, each `[HORIZON, EPISODES]`."""

    def move(cell, key):
        action = jax.random.categorical(key, logits[cell])  # 0 is left, and 1 is right.
        next_cell = jnp.clip(cell + 2 * action - 1, 0, CELLS - 1)
        reward = jnp.float32(abs(next_cell - CELLS // 2) <= 1)
        return next_cell, (cell, action, reward)

    first_cells = jnp.arange(EPISODES) % CELLS
    _, trajectory = jax.lax.scan(move, first_cells, jax.random.split(key, HORIZON))
    return trajectory


def clipped_loss(logits, old_logits, cell, action, advantage):
    """The surrogate objective of PPO."""
    ratio = jnp.exp(jax.nn.log_softmax(logits) - jax.nn.log_softmax(old_logits))[cell, action]
    return -jnp.minimum(ratio * advantage, ratio.clip(0.8, 1.2) * advantage).mean()


def run_iteration(carry, key):
    """One rollout, and an update for each of its minibatches."""
    old_logits, _ = carry
    cell, action, reward = rollout(old_logits, key)
    returns = jax.lax.cumsum(reward, reverse=True)
    advantage = returns - returns.mean(1, keepdims=True)

    def update(carry, minibatch):
        logits, opt_state = carry
        grads = jax.grad(clipped_loss)(logits, old_logits, *minibatch)
        updates, opt_state = optimizer.update(grads, opt_state, logits)
        return (optax.apply_updates(logits, updates), opt_state), None

    minibatches = [x.T.reshape(UPDATES, -1) for x in (cell, action, advantage)]
    carry, _ = jax.lax.scan(update, carry, minibatches)
    return carry, reward.mean()


def train(key):
    """Trains one worker, and returns the mean reward of its first rollout and of the trained policy."""
    keys = jax.random.split(key, 1 + ITERATIONS)
    logits = jnp.zeros((CELLS, 2))  # The policy is a table.
    opt_state = optimizer.init(logits)
    (logits, opt_state), rewards = jax.lax.scan(run_iteration, (logits, opt_state), keys[1:])

    _, _, final_rewards = rollout(optimizer.readout(opt_state), keys[0])
    return rewards[0], final_rewards.mean()


if __name__ == "__main__":
    jd.processes.initialize()  # connects the hosts of a TPU slice; does nothing on a laptop

    # With a device for each worker, write jax.pmap(train, axis_name="actor").
    train_all = jax.jit(jax.vmap(train, axis_name="actor"))
    first_rewards, final_rewards = train_all(jax.random.split(jax.random.key(0), WORKERS))
    jd.processes.print_once(
        f"reward per step: {first_rewards.mean():.2f} in the first rollout, "
        f"{final_rewards.mean():.2f} with the trained policy"
    )
