"""jaxdist plan for a site: predicts its rounds on a link, and its memory."""

import math
import statistics
from typing import Any, NamedTuple

import numpy as np

from jaxdist.adapter.split_model import get_trained_part
from jaxdist.cli import plan_job, printing
from jaxdist.cli.plan_site_sizes import trace_sizes
from jaxdist.plan import predict, site_rounds
from jaxdist.plan.costs import lay_out
from jaxdist.plan.job import Job, job, table
from jaxdist.plan.site_rounds import Rates, Schedule, format_rate
from jaxdist.run.experiment import Experiment
from jaxdist.run.predict_scaling import predict_scaling
from jaxdist.run.sites.protocol_setup import make_protocol_config
from jaxdist.simulation.network import Network
from jaxdist.sites.exchange.protocol_config import SLICES, describe_route
from jaxdist.sites.protocol.config import ProtocolConfig
from jaxdist.sites.protocol.pacing import LEAST_PART
from jaxdist.sites.protocol.pending_exchanges import suggest_delay
from jaxdist.sites.settings import Joint
from jaxdist.utils.text_tables import format_bytes


class SitePlan(NamedTuple):
    """What a site needs. With fragments, a round is that of one of them, and the figures are their means.

    Attributes:
      parameters: the number of those that are trained.
      schedule: its steps and their time.
      message_bytes: the size of the arrays that it sends in a round.
      link_bytes: what it uploads and downloads in a round.
      exchange_seconds: the time of that.
      round_seconds: the time of a round.
      advice: what would hide the exchange.
      snapshot_bytes: the size of the outer state.
      snapshot_seconds: the time in which a returning site downloads it.
      rates: those at which other ways to train are better; None for a single site.
      job: the memory of its devices and hosts.
    """

    parameters: int
    schedule: Schedule
    message_bytes: float
    link_bytes: float
    exchange_seconds: float
    round_seconds: float
    advice: list[str]
    snapshot_bytes: int
    snapshot_seconds: float
    rates: Rates | None
    job: Job

    @property
    def prediction(self) -> predict.Prediction:
        """The costs of an average step, whose efficiency is the share of the time that the site trains."""
        steps = self.schedule.spacing
        return predict.Prediction(
            compute_seconds=self.schedule.step_seconds,
            exchange_seconds=self.exchange_seconds / steps,
            step_seconds=self.round_seconds / steps,
            bytes=self.message_bytes / steps,
        )


def make_plan(
    experiment: Experiment,
    target: str,
    network: Network,
    *,
    chips: int,
    utilisation: float,
    step_seconds: float | None,
    store_bandwidth: float,
) -> SitePlan:
    """Predicts a site, whose workers have `chips` each. Without `step_seconds`, a step is predicted too."""
    joint = experiment.joint
    assert joint is not None
    scaling = predict_scaling(
        lambda **_: experiment,
        target,
        workers=[experiment.workers],
        chips_per_worker=chips,
        utilisation=utilisation,
    )
    step_seconds = step_seconds or scaling.rows[0].prediction.compute_seconds

    shapes = plan_job.run_shapes(experiment)
    contents = plan_job.contents_of(experiment, shapes, gradient_bytes=scaling.gradient_bytes)
    sizes = trace_sizes(joint, shapes.trainer, contents.state)
    transfers = _count_transfers(joint, experiment, get_trained_part(shapes.params))
    file_share = site_rounds.FLOAT32_FILE_SHARE if joint.compressor is None else 1
    link_bytes = [transfers * file_share * size for size in sizes.messages]
    exchanges = [site_rounds.predict_transfer_seconds(size, network) for size in link_bytes]

    protocol = make_protocol_config(experiment, joint)
    schedule = _make_schedule(protocol, step_seconds, max(exchanges))
    round_seconds = statistics.fmean(
        site_rounds.predict_round_seconds(seconds, schedule) for seconds in exchanges
    )
    rates = None
    if joint.sites > 1:
        round_bits = 8 * statistics.fmean(link_bytes)
        rates = site_rounds.compute_rates(
            scaling.parameters,
            round_bits,
            schedule,
            sites=joint.sites,
            request_seconds=site_rounds.predict_transfer_seconds(0, network),
        )

    layout = lay_out(target, experiment.workers, chips=chips)
    return SitePlan(
        parameters=scaling.parameters,
        schedule=schedule,
        message_bytes=statistics.fmean(sizes.messages),
        link_bytes=statistics.fmean(link_bytes),
        exchange_seconds=statistics.fmean(exchanges),
        round_seconds=round_seconds,
        advice=_advise(protocol, schedule, exchanges),
        snapshot_bytes=sizes.snapshot,
        snapshot_seconds=site_rounds.predict_transfer_seconds(sizes.snapshot, network),
        rates=rates,
        job=job(contents, layout, step_seconds=step_seconds, store_bandwidth=store_bandwidth),
    )


def _count_transfers(joint: Joint, experiment: Experiment, trained: Any) -> float:
    topology = joint.topology
    if topology is not None:  # A site uploads its message, and reads those of its neighbors.
        rows = [topology.matrix(step)[joint.site] for step in range(topology.period)]
        return 1 + statistics.fmean(np.count_nonzero(np.delete(x, joint.site)) for x in rows)

    outer = experiment.algorithm.outer_step
    assert outer is not None, "the experiment has checked it"
    route = describe_route(joint, outer, trained, {})
    return site_rounds.count_transfers(joint.sites, has_slices=route[SLICES] > 0)


def _make_schedule(
    protocol: ProtocolConfig, step_seconds: float, exchange_seconds: float
) -> Schedule:
    if not protocol.round_seconds:
        return Schedule(protocol.period, protocol.delay, step_seconds)
    seconds = max(protocol.round_seconds - exchange_seconds, LEAST_PART * protocol.round_seconds)
    return Schedule(max(seconds / step_seconds, 1), 0, step_seconds)


def _advise(protocol: ProtocolConfig, schedule: Schedule, exchanges: list[float]) -> list[str]:
    """The alternatives that would hide the exchanges of all fragments; none if they are hidden."""
    longest = max(exchanges)
    if longest <= schedule.hidden_seconds:
        return []
    if protocol.round_seconds:
        return ["timed rounds always wait for it, so write a larger round_seconds"]

    busy_steps = statistics.fmean(exchanges) / schedule.step_seconds
    fix = suggest_delay(protocol, busy_steps, longest / schedule.step_seconds)
    if not protocol.delay:
        return [f"with jd.streaming_diloco, {fix}"]
    factor = math.ceil(10 * longest / schedule.hidden_seconds) / 10
    return [f"a batch {factor:,} times as large would be enough", fix]


def show(plan: SitePlan, network: Network, *, title: str, steps: int) -> None:
    """Prints the plan of a site that takes this many steps."""
    print(f"{title}, as one site: a PREDICTION by a model, not a measurement\n")
    print(predict.table([predict.Row("this config", plan.job.workers, plan.prediction)]))
    print(f"\nThe input, memory and checkpoints of this site:\n\n{table([plan.job])}\n")

    schedule = plan.schedule
    printing.row("parameters", f"{plan.parameters:,}")
    printing.row("link", f"{format_rate(8 * network.bytes_per_second)} ({network.source})")
    printing.row("step", _format_seconds(schedule.step_seconds))
    printing.row(
        "message",
        f"{format_bytes(plan.message_bytes)} every {schedule.spacing:,.0f} steps, with a delay of "
        f"{schedule.delay}",
    )
    printing.row(
        "exchange",
        f"{_format_seconds(plan.exchange_seconds)} for {format_bytes(plan.link_bytes)} up and down",
    )
    printing.row("round", _format_seconds(plan.round_seconds))
    printing.row("share of training", f"{plan.prediction.efficiency:.1%}")
    printing.row(f"{steps:,} steps", _format_seconds(steps * plan.prediction.step_seconds))
    for name, fix in zip(("to hide the exchange", "  or"), plan.advice, strict=False):
        printing.row(name, fix)
    printing.row(
        "snapshot",
        f"{format_bytes(plan.snapshot_bytes)}, which a returning site fetches in "
        f"{_format_seconds(plan.snapshot_seconds)}",
    )
    printing.row("device in an exchange", format_bytes(plan.job.exchange_bytes))

    if plan.rates is None:
        return
    if plan.rates.sites is not None:
        printing.row(f"from {format_rate(plan.rates.sites)}", "the delay hides the exchange")
    printing.row(
        f"from {format_rate(plan.rates.int4)}", "data parallelism in four bits never waits"
    )


def _format_seconds(seconds: float) -> str:
    """A time with three digits.

    >>> [_format_seconds(seconds) for seconds in (0.25, 4373.0, 1e6)]
    ['0.25 s', '72.9 min', '11.6 days']
    """
    for unit, length in (("days", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{float(f'{seconds / length:.3g}'):,g} {unit}"
    return f"{seconds:.3g} s"


def to_json(plan: SitePlan) -> dict[str, Any]:
    """The plan for `--json`."""
    return {
        **plan._asdict(),
        "schedule": plan.schedule._asdict(),
        "rates": plan.rates and plan.rates._asdict(),
        "job": plan.job._asdict(),
        "share_of_training": plan.prediction.efficiency,
    }
