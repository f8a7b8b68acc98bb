"""Passes the extra arguments that some optimizers need: the loss, and functions of the parameters."""

from collections.abc import Callable
from typing import Any

import jax
import optax

from jaxdist.errors import Refused
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils import error_texts


def update(
    optimizer: optax.GradientTransformation,
    grads: PyTree,
    state: PyTree,
    params: Params,
    *,
    value: jax.Array | None,
    objective: Callable[[Params], jax.Array] | None,
) -> tuple[PyTree, PyTree]:
    """`optimizer.update` with the extra arguments that it takes, under the names that optax gives them.

    Args:
      optimizer: an optax optimizer.
      grads: the gradient.
      state: the state of the optimizer.
      params: the parameters.
      value: the loss; None: the algorithm does not have it.
      objective: the loss as a function of the parameters, a `Partial` if it is that of a single worker; None:
        the algorithm does not have it.

    Raises:
      Refused: the optimizer needs an argument that the algorithm does not have.
    """
    _refuse_per_example(state)

    extra_args: dict[str, Any] = {"grad": grads}
    on_demand: dict[str, Any] = {}  # Most optimizers reject these.
    if value is not None:
        extra_args["value"] = value
    if objective is not None:
        gradient = jax.grad(objective)
        extra_args["value_fn"] = objective
        on_demand["grad_fn"] = lambda params, _: gradient(params)
    if isinstance(objective, jax.tree_util.Partial):
        # Optimizers take second derivatives of `obj_fn`, which the mean loss over all workers does not have.
        on_demand["obj_fn"] = objective

    # Optimizers do not declare their extra arguments, so their errors tell which to drop or to add.
    extended = optax.with_extra_args_support(optimizer)
    while True:
        try:
            return extended.update(grads, state, params, **extra_args)
        except AttributeError as error:
            if error.name != "fast":
                raise
            raise Refused(
                "optax.lookahead needs whole fast and slow parameters; start from "
                "optax.LookaheadParams.init_synced(params), use params.fast in the loss, and choose an "
                "algorithm that does not shard the optimizer"
            ) from error
        except (TypeError, ValueError) as error:
            text = str(error)
            unexpected = error_texts.search(error_texts.UNEXPECTED_KEYWORD, error)
            missing = error_texts.search(error_texts.MISSING_EXTRA_ARGUMENT, error)
            if unexpected and unexpected[1] in extra_args:
                del extra_args[unexpected[1]]
            elif missing and missing[1] in on_demand:
                extra_args[missing[1]] = on_demand.pop(missing[1])
            elif missing or error_texts.search(error_texts.MISSING_KEYWORD, error):
                if objective is None:
                    instead = "all_reduce(optimizer)"
                else:
                    instead = "local_sgd(optimizer, period=20)"
                raise Refused(
                    f"an optax optimizer of this algorithm needs more than gradients: {text}; use an "
                    "optimizer that needs only gradients, for example optax.adam(0.1), or run it in "
                    f"jd.{instead}"
                ) from error
            elif isinstance(grads, optax.LookaheadParams):
                _check_separate_halves(grads)
                grads = grads.fast  # `optax.lookahead` takes only this half, and updates both.
            else:
                raise


def _check_separate_halves(grads: optax.LookaheadParams) -> None:
    """An NNX module that occurs twice in a model has tied weights, which are trained only once."""
    if not jax.tree.leaves(grads.slow):
        raise Refused(
            "the fast and the slow parameters of optax.lookahead are the same NNX module; write "
            "optax.LookaheadParams(model, nnx.clone(model))"
        ) from None


def _refuse_per_example(state: PyTree) -> None:
    """Such an optimizer would take the rows of each array for examples, and might not even fail."""

    def clips_examples(x: Any) -> bool:
        return isinstance(x, optax.contrib.DifferentiallyPrivateAggregateState)

    if any(map(clips_examples, jax.tree.leaves(state, is_leaf=clips_examples))):
        raise Refused(
            "optax.contrib.dpsgd and differentially_private_aggregate expect one gradient for each example, "
            "and would get their mean; use a plain optimizer with jd.Experiment(..., "
            "privacy=jd.DPSGD(epsilon=3, delta=1e-5, clip_norm=1))"
        )


def refuse_restored_params(state: PyTree) -> None:
    """Rejects `optax.contrib.sam` as the optimizer of a worker that exchanges parameters with others.

    After each ascent it returns to the parameters from before, and would undo the exchange.

    Args:
      state: the initial state of the optimizer.
    """

    def restores(x: Any) -> bool:
        return isinstance(x, optax.contrib.SAMState) and x.cache is not None

    if any(map(restores, jax.tree.leaves(state, is_leaf=restores))):
        raise Refused(
            "optax.contrib.sam returns to the parameters of an earlier step, which would undo what workers "
            "have exchanged since; write optax.contrib.sam(optimizer, ascent, opaque_mode=True)"
        )
