"""Caches the headers of the messages that a site sees while it waits for a round."""

from jaxdist.joint import message_metadata
from jaxdist.joint.message_metadata import Metadata
from jaxdist.joint.shared_folder import Invalid, Shared
from jaxdist.type_aliases import Log


class Inbox:
    """Reads each header once, and logs each invalid message once.

    An invalid header is read again, because its site may still write the real one.

    Attributes:
      valid: the metadata of the valid messages, by site and round.
      invalid: the messages whose headers are invalid.
      rejected: the messages with a valid header whose arrays are invalid.
    """

    def __init__(self, shared: Shared, log: Log) -> None:
        self.valid: dict[tuple[int, int], Metadata] = {}
        self.invalid: set[tuple[int, int]] = set()
        self.rejected: set[tuple[int, int]] = set()
        self._named: set[tuple[int, int]] = set()
        self._shared, self._say = shared, log

    def fetch(self, job: int, number: int) -> bool:
        """Whether a site has written a message for a round, with a valid header."""
        place = job, number
        if place not in self.valid and place not in self.rejected:
            try:
                head = message_metadata.read_head(
                    self._shared, message_metadata.message_folder(job), number
                )
            except Invalid as error:
                self.name(place, str(error))
                self.invalid.add(place)
                return False
            if head is None:
                return False
            self.valid[place] = head.stamp
            self.invalid.discard(place)
        return True

    def reject(self, job: int, number: int, why: str) -> None:
        """Leaves out a message whose arrays cannot be read."""
        self.name((job, number), why)
        self.valid.pop((job, number), None)
        self.rejected.add((job, number))

    def name(self, place: tuple[int, int], why: str) -> None:
        """Tells the user that a message is ignored, unless that was done before."""
        if place not in self._named:
            self._named.add(place)
            self._say(f"the message of site {place[0]} for round {place[1]} is ignored: {why}")
