"""The options that make a run one of several sites."""

import dataclasses
from collections.abc import Callable
from typing import Literal

import optax

from jaxdist.compress import Compressor, Feedback
from jaxdist.errors import Refused
from jaxdist.run.options.defaults import list_changed_flags
from jaxdist.sites.settings import Joint


@dataclasses.dataclass(frozen=True, kw_only=True)
class Site:
    """The options of `jd.Joint`.

    Attributes:
      site: the number of this site, from 0
      sites: the number of sites
      folder: the folder or bucket through which the sites exchange their updates
      key_file: the key that encrypts the messages of the sites, from `jaxdist key` (default: $JAXDIST_KEY)
      min_sites: no outer step has fewer sites (default: all, unless a quorum or the like asks for less)
      quorum: the number of sites that an outer step waits for (default: all)
      deadline_seconds: how long a site waits for another at an outer step
      round_seconds: let a round last this long, instead of a fixed number of steps
      wait_for_restart: whether the sites wait for one that has died, up to --deadline-seconds
      initial_sites: the sites that begin the training; the others may join later (default: all)
      route: with gather a site reads all messages; with exchange it averages one slice of each (default:
        exchange where it saves bytes, without compression)
      share_metrics: also record the metrics of the test data of all sites together
      continue_from: the workdir of this site in an earlier training, which this one continues
      continue_at: the step of that training with which all sites begin, also new ones
      signing_key_file: the key with which this site signs, from `jaxdist key FILE --name NAME`
      members_file: the public keys of all sites, unless --options has them
      unencrypted: let the sites use a bucket although they have no key
      mixed_privacy: let sites with and without differential privacy train together
      compare_outputs: reject this site if its model computes something else than that of the first site
    """

    site: int = 0
    sites: int = 1
    folder: str | None = None
    key_file: str | None = None
    min_sites: int | None = None
    quorum: int | None = None
    deadline_seconds: float = 600.0
    round_seconds: float | None = None
    wait_for_restart: bool = True
    initial_sites: int | None = None
    route: Literal["gather", "exchange"] | None = None
    share_metrics: bool = False
    continue_from: str | None = None
    continue_at: int | None = None
    signing_key_file: str | None = None
    members_file: str | None = None
    unencrypted: bool = False
    mixed_privacy: bool = False
    compare_outputs: bool = True

    @property
    def is_alone(self) -> bool:
        """Whether the run is no site."""
        names_folder = bool(self.folder and list_changed_flags(self, "folder"))
        return self.site == 0 and self.sites == 1 and not names_folder

    def make_joint(
        self, compressor: Compressor | Feedback | None = None, *, folder_flag: str = "--folder"
    ) -> Joint | None:
        """Returns the `joint` of an experiment, or None if the run is alone.

        Args:
          compressor: compresses the messages of this site.
          folder_flag: what errors call the option `folder`, if the config has renamed it.

        Raises:
          Refused: only some of the options that a site needs are set.
        """
        fix = f"write --site 0 --sites 2 {folder_flag} FOLDER_OR_BUCKET"
        if self.is_alone:
            self._reject_unused(fix)
            return None

        # The only site that is left may continue a training.
        lacks_partners = self.sites < 2 and not self.continue_from
        if not self.folder or lacks_partners:
            raise Refused(f"a site needs its number, the number of sites and their folder: {fix}")

        options = {field.name: getattr(self, field.name) for field in dataclasses.fields(Site)}
        return Joint(compressor=compressor, **options)

    def make_schedule(
        self, make: Callable[[int], optax.Schedule], steps: int, *, restart: bool
    ) -> optax.Schedule:
        """Returns `make(steps)`, or with `restart` a whole schedule for the steps after `continue_at`.

        >>> make = lambda steps: optax.linear_schedule(1.0, 0.0, steps)
        >>> schedule = Site(continue_at=400).make_schedule(make, 480, restart=True)
        >>> float(schedule(400)), float(schedule(440))
        (1.0, 0.5)
        """
        if not restart:
            return make(steps)
        if self.continue_at is None or self.continue_at >= steps:
            raise Refused(
                "--restart-schedule is for a continued training: write --continue-at STEP, and more --steps"
            )
        schedules = [optax.constant_schedule(0.0), make(steps - self.continue_at)]
        return optax.join_schedules(schedules, [self.continue_at])

    def _reject_unused(self, fix: str) -> None:
        # The fields that a derived class adds may have a meaning without sites.
        names = [field.name for field in dataclasses.fields(Site)]
        for flag in list_changed_flags(self, *names):
            if flag not in ("--site", "--sites", "--folder"):
                raise Refused(f"{flag} is for sites: {fix}")
