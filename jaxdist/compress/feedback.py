"""Settings of compressors with error feedback, and of low-rank reduction."""

from typing import Any, Literal, NamedTuple

from jaxdist.compress.base import Compressor, check_compressor, contractive
from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree, Schedule
from jaxdist.utils.arguments import check_integer, is_probability


class Feedback(NamedTuple):
    """A compressor with error feedback.

    Attributes:
      name: the call that creates it.
      compressor: the contractive compressor of the messages.
      rule: the kind of error feedback.
      learning_rate: the schedule by which the residual is rescaled, see `error_feedback`.
      decay: the factor by which the residual shrinks from one message to the next.
    """

    name: str
    compressor: Compressor
    rule: Literal["error_feedback", "ef21"]
    learning_rate: Schedule | None = None
    decay: float = 1.0

    def __repr__(self) -> str:
        return self.name

    def bytes(self, like: PyTree) -> int:
        """The size of the payload in bytes."""
        return self.compressor.bytes(like)


def error_feedback(
    compressor: Compressor, *, learning_rate: Schedule | None = None, decay: float = 1.0
) -> Feedback:
    """Error feedback: the compression error of one message is added to the next.

        p = x + decay e;   sent = C(p);   e' = p - sent

    so that without decay nothing is lost, only delayed. An unbiased C is scaled to C / (1 + error), because
    otherwise the residual e may grow without bound. If the mean is compressed too (see `jd.all_reduce`), that
    compression has its own residual.

    In `jd.all_reduce` the residual is in units of gradients, and the learning rate is applied later, by
    `inner`. The error of a step with a large learning rate would then be applied with a later, smaller one.
    If the learning rate is a schedule, pass it here too: the residual is rescaled by learning_rate(t - 1) /
    learning_rate(t), which is equivalent to a residual in units of updates. If `inner` has a momentum or
    other moments, the residual is rescaled only where the learning rate rises: one that grows while the
    learning rate vanishes would stay in the momentum until a warm restart. In `jd.diloco` the compressed
    model deltas already include the learning rate of `inner`; pass the schedule of `outer`, a function of the
    number of outer steps.

    Args:
      compressor: compresses the messages.
      learning_rate: the schedule of the optimizer that gets the mean. None means constant.
      decay: from 0 to 1. Below 1 old errors fade, and the residual acts as a momentum: SparseLoCo
        (arXiv:2508.15706) uses 0.95, `jd.compress.chunked_top_k` and no other outer momentum.

    Example:
      >>> from jaxdist import compress
      >>> error_feedback(compress.top_k(0.01))
      error_feedback(top_k(0.01))

    References:
      Seide et al., 1-Bit Stochastic Gradient Descent, Interspeech 2014.
      Karimireddy et al., Error Feedback Fixes SignSGD and other Gradient Compression Schemes, ICML 2019.
      arXiv:1901.09847
    """
    check_compressor("jd.compress.error_feedback", compressor)
    _check_schedule("error_feedback", learning_rate)
    if not is_probability(decay):
        raise Refused(f"decay={decay!r}: expected a number from 0 to 1; write decay=0.95")
    name = f"error_feedback({compressor!r}{'' if decay == 1 else f', decay={decay:g}'})"
    return Feedback(name, contractive(compressor), "error_feedback", learning_rate, float(decay))


def ef21(compressor: Compressor) -> Feedback:
    """EF21: every worker keeps an estimate of its message, and sends the compressed difference from it.

        sent = C(x - h);   h' = h + sent;   the other workers use h'

    There is no residual to rescale, so the learning rate may be any schedule. When x converges, h converges
    to x, also if the gradients of the workers differ, in which case the residual of `error_feedback` does
    not vanish. An unbiased C is scaled to C / (1 + error). h starts at 0.

    Args:
      compressor: compresses the messages.

    Example:
      >>> from jaxdist import compress
      >>> ef21(compress.top_k(0.01))
      ef21(top_k(0.01))

    References:
      Richtarik, Sokolov, Fatkhullin, EF21: A New, Simpler, Theoretically Better, and Practically Faster Error
      Feedback, NeurIPS 2021. arXiv:2106.05203
    """
    check_compressor("jd.compress.ef21", compressor)
    if compressor.sum_dtype is not None:
        raise Refused(
            f"jd.compress.ef21({compressor!r}): the rounding of sums would stay in the estimate forever; "
            "write summed=False, or jd.compress.error_feedback"
        )
    return Feedback(f"ef21({compressor!r})", contractive(compressor), "ef21")


class PowerSGD(NamedTuple):
    """Low-rank reduction, created by `power_sgd`.

    Attributes:
      rank: the number of columns of the factors.
      start: the number of initial steps that are reduced exactly.
      learning_rate: the schedule by which the residual is rescaled, see `error_feedback`.
    """

    rank: int
    start: int
    learning_rate: Schedule | None

    def __repr__(self) -> str:
        return f"power_sgd({self.rank})"


def power_sgd(rank: int, *, start: int = 0, learning_rate: Schedule | None = None) -> PowerSGD:
    """PowerSGD, a reducer: approximates the mean of the workers' matrices by one of low rank.

    With M_i worker i's gradient of a leaf as a matrix [n, m] (the first axis against all others) plus its
    residual, and Q [m, rank] from the previous step,

        P = orthonormal(mean M_i Q);   Q_i = M_i^T P;   Q = mean Q_i
        the result is P Q^T;   the residual is e_i = M_i - P Q_i^T

    There are two reductions, the second of which depends on the first. Every training step does one step of
    a power iteration, with Q as the warm start. Vectors, scalars, and matrices whose factors would not be
    smaller are reduced exactly, together with the first reduction.

    Args:
      rank: the number of columns of the factors.
      start: the number of initial steps that are reduced exactly.
      learning_rate: the schedule of the optimizer that gets the mean, by which the residual is rescaled as in
        `error_feedback`. None means constant.

    Example:
      >>> import jaxdist as jd, optax
      >>> algorithm = jd.all_reduce(optax.sgd(0.1), reducer=jd.compress.power_sgd(2))

    References:
      Vogels, Karimireddy, Jaggi, PowerSGD: Practical Low-Rank Gradient Compression, NeurIPS 2019.
      arXiv:1905.13727
    """
    rank = check_integer("compress.power_sgd(4)", rank)
    start = check_integer("compress.power_sgd(4, start=100)", start, least=0)
    _check_schedule("power_sgd", learning_rate)
    return PowerSGD(rank, start, learning_rate)


def _check_schedule(name: str, learning_rate: Any) -> None:
    if learning_rate is not None and not callable(learning_rate):
        raise Refused(
            f"jd.compress.{name} was given learning_rate={learning_rate!r}, expected a schedule, a function "
            "of the step; leave it out if it is constant"
        )
