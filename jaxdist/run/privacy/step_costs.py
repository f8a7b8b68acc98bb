"""What the compiled step of a private run costs, whose number of microbatches follows its samples."""

import re
import time
from typing import NamedTuple

from jaxdist.audit import hlo, inspection
from jaxdist.audit.inspection import Inspection
from jaxdist.dp_sgd import sampling
from jaxdist.execution.private_gradient import LOOP_SCOPE
from jaxdist.execution.trainer import Trainer
from jaxdist.run.checks.privacy import records_of
from jaxdist.run.experiment import Experiment
from jaxdist.type_aliases import Params

LOOP = re.compile(rf'{LOOP_SCOPE}(\d+)\)*/while"')


class MeanStep(NamedTuple):
    """The microbatches of the worker with the largest sample, and the costs of one of its devices."""

    microbatch_size: int
    microbatches: float
    sent_bytes: int
    flops: int

    @property
    def typical_microbatches(self) -> int:
        """The nearest number of microbatches that a step can have."""
        return max(round(self.microbatches), 1)

    def describe(self) -> str:
        """The lines below the table of `jaxdist inspect`."""
        return (
            f"A private step computes its largest sample in microbatches of {self.microbatch_size:,}, and "
            f"the table is for {self.typical_microbatches:,} of them.\nThe mean step has "
            f"{self.microbatches:,.2f}, with {self.sent_bytes:,} bytes and {self.flops:,} FLOPs per device."
        )


def inspect_private_step(
    experiment: Experiment, trainer: Trainer, params: Params
) -> tuple[Inspection, MeanStep]:
    """Compiles the step for padded Poisson samples, and returns the costs of a typical and the mean step."""
    assert experiment.privacy is not None
    delta = experiment.privacy.delta
    records = records_of(experiment.task.stream)
    samples = sampling.PoissonStream(
        records, b"only for shapes", noise_multiplier=1.0, delta=delta, shares_noise=False
    )
    lowered = trainer.lower(params, samples.batch(0))
    began = time.monotonic()
    compiled = inspection.compile_program(lowered)
    seconds = time.monotonic() - began

    text = compiled.as_text()
    program = hlo.parse(text)
    size = int(re.findall(rf"{LOOP_SCOPE}(\d+)", text)[0])

    def read_costs(microbatches: int) -> Inspection:
        return inspection.read_costs(
            compiled, hlo.assume_trips(program, LOOP, microbatches), seconds
        )

    microbatches = sampling.expect_microbatches(records.order, size, delta)
    one = read_costs(1)
    two = read_costs(2)
    mean = MeanStep(
        size,
        microbatches,
        sent_bytes=round(one.sent() + (microbatches - 1) * (two.sent() - one.sent())),
        flops=round(one.flops + (microbatches - 1) * (two.flops - one.flops)),
    )
    return read_costs(mean.typical_microbatches), mean
