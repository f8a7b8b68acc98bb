"""The privacy budget of one start of a training: the steps that it may take, and those that it has spent."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from jaxdist.dp_sgd import accounting
from jaxdist.dp_sgd.accounting import Mechanism
from jaxdist.dp_sgd.ledger import Entries, Entry, Ledger, count_ledger_steps, merge_entries


@dataclass
class Budget:
    """Counts the steps of a state, and enters them in the ledger before anything of that state is released.

    A step counts even if its update is discarded, because the optimizer's moments carry it into later ones.

    Attributes:
      ledger: what has been spent.
      seen: the steps that the state has seen, also before its checkpoint.
      start: the name of this start in `seen`.
      steps_left: the further steps that could still be spent; negative if those in `seen` cannot.
      write: stores a ledger durably, or raises an error.
    """

    ledger: Ledger
    seen: Entries
    start: str
    steps_left: int
    write: Callable[[Ledger], None]

    def take(self, steps: int) -> None:
        """Notes steps that the state is about to take."""
        entry = self.seen[self.start]
        self.seen = {**self.seen, self.start: entry._replace(steps=entry.steps + steps)}
        self.steps_left -= steps

    def spend(self) -> bool:
        """Enters the steps of the state in the ledger, and returns whether the state may be released."""
        if self.steps_left < 0:
            return False

        ledger = self.ledger._replace(entries=merge_entries(self.ledger.entries, self.seen))
        self.write(ledger)
        self.ledger = ledger
        return True


def plan(request: Entry, ledger: Ledger, seen: Entries, *, remaining: int) -> tuple[Entry, int]:
    """Chooses the noise of a new start, and returns its entry with the number of steps that it can afford.

    Args:
      request: the entry, without its noise.
      ledger: what has been spent.
      seen: the steps that the state has seen.
      remaining: the steps until the end of the training.
    """
    entries = merge_entries(ledger.entries, seen)
    spent = count_ledger_steps(entries, request.training)
    rate = request.sampling_rate
    epsilon = request.planned_epsilon
    delta = ledger.delta

    # The noise stays as it was, so that it does not depend on when the site was interrupted.
    earlier_starts = [
        x for x in entries.values() if x._replace(steps=0, noise_multiplier=0.0) == request
    ]
    if earlier_starts:
        mechanism = Mechanism(rate, earlier_starts[0].noise_multiplier)
    elif (
        accounting.compute_epsilon_bound(spent, delta) > 0.99 * epsilon
    ):  # The rest would buy only noise.
        mechanism = accounting.calibrate(
            rate, request.planned_steps, epsilon=epsilon, delta=delta, spent=Counter()
        )
    else:
        mechanism = accounting.calibrate(rate, remaining, epsilon=epsilon, delta=delta, spent=spent)
    entry = request._replace(noise_multiplier=mechanism.noise_multiplier)

    # Both this training and the whole ledger have a limit.
    limits = [(epsilon, spent), (ledger.total_epsilon, count_ledger_steps(entries))]

    # Release 0.4 has calibrated on the finest grid, and its trainings must reach their last step.
    if earlier_starts and spent.total() + remaining <= request.planned_steps:
        rest = Counter({mechanism: remaining})
        if all(
            accounting.is_within(steps + rest, epsilon=limit, delta=delta)
            for limit, steps in limits
        ):
            return entry, remaining

    affordable_steps = min(
        accounting.count_affordable_steps(
            mechanism, remaining, epsilon=limit, delta=delta, spent=steps
        )
        for limit, steps in limits
    )
    return entry, affordable_steps
