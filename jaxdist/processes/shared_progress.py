"""Tells each process how far all have come, with two messages of each process for every stage."""

from jaxdist.processes import coordinator
from jaxdist.utils import error_texts


class SharedProgress:
    """Numbered stages, which each process reaches in order. All processes create this together.

    Args:
      name: names its keys at the coordinator.
      lookback: no process waits for a stage that is so far behind one that all have reached.
    """

    def __init__(self, name: str, *, lookback: int) -> None:
        self._key = coordinator.make_unique_key(name)
        self._lookback = lookback

    def reach(self, stage: int) -> None:
        """Notes that this process has reached a stage, and waits for no other."""
        store = coordinator.get_client()
        _, process_count = coordinator.rank_and_size()
        if store.key_value_increment(f"{self._key}/{stage}/count", 1) == process_count:
            store.key_value_set(f"{self._key}/{stage}/all", "reached")
            store.key_value_delete(f"{self._key}/{stage - self._lookback}")

    def wait(self, stage: int, seconds: float) -> bool:
        """Waits for at most so long, and returns whether all processes have reached a stage."""
        try:
            coordinator.get_client().blocking_key_value_get(
                f"{self._key}/{stage}/all", int(1000 * seconds)
            )
        except RuntimeError as error:
            if not error_texts.search(error_texts.TIMEOUT, error):
                raise
            return False
        return True
