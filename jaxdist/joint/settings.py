"""`jd.Joint`: the place of a site among several that train one model."""

import os
from dataclasses import dataclass, field
from pathlib import Path

from jaxdist.arguments import check_count, check_number, check_period, is_whole
from jaxdist.compress import Compressor, Feedback
from jaxdist.compress.base import check_compressor
from jaxdist.errors import Refused
from jaxdist.joint import sealing
from jaxdist.storage import paths
from jaxdist.topology import Topology

# The files that a site adds to its run folder: the record of the training, the path or URL of the shared
# folder, the path of the key, and the summaries of the inputs of all sites.
RUN_FILES = "joint.json", "joint_folder.txt", "joint_key_file.txt", "joint_inputs.json"


@dataclass(frozen=True)
class Joint:
    """Cross-site training: several sites train one model, and synchronize through a shared folder.

    A site, or replica group, is one independently launched run; the arguments and messages call it a job. The
    experiment describes the whole training, with the workers of all sites. Site j of J trains workers j W / J
    to (j + 1) W / J - 1: it reads only their data, and takes the local steps that they would take in a single
    run. At every outer step, each site writes the mean model delta of its workers to the folder, waits for
    the others, and takes the same outer step as they do. So the result is that of a single run with all
    workers, up to the order in which a mean is summed. Mutable collections, such as batch statistics,
    continue from their mean over all workers. The sites may have different numbers of devices and processes,
    and need no network connection except to the folder.

    A site that drops out is left out of the outer steps after `deadline_seconds`, and the others wait for it
    again when it is back. It then takes over the outer parameters and the step of the others, and keeps the
    moments of its own optimizers. So does a site whose outer parameters differ, whatever the cause. A site
    may also start later than the others. A new training needs a new folder.

    Sites of unequal speed need not wait for each other. Unlike in the asynchronous algorithms, this is not
    simulated. With `round_seconds`, a round lasts a fixed time, in which each site takes as many steps as it
    can. The step count is then that of the fastest site: at an outer step the others skip to its step, and
    take over its schedules. With `quorum`, an outer step is taken when that many sites have sent their
    updates, and a late update counts in the next one. With either option, an update from n examples in k
    steps that is s outer steps late has the weight n^2 / k / (1 + s). The last round waits for
    every site that is running, and gives each the mean weight of its earlier updates. A robust aggregator
    gets one message from each site, the weighted mean of its updates. Results then depend on the timing.

    With a key, everything in the folder that carries parameters, statistics or summaries is encrypted and
    authenticated. A message that was altered, replayed or written without the key is ignored and named.

    Args:
      folder: a path or a URL, `gs://bucket/model`, that all sites can read and write.
      job: the index of this site, starting at 0.
      jobs: the number of sites. It must divide the number of workers.
      deadline_seconds: how long to wait for another site at an outer step, after this site has reached it.
        Choose it longer than the slowest site lags behind the fastest one, and longer than a restart that is
        worth waiting for.
      compressor: compresses what a site writes, for a slow network: `jd.compress.int8()` needs a quarter of
        the bytes, `jd.compress.int4()` a seventh. Without one the sites exchange float32. With
        `jd.compress.error_feedback(...)` a site keeps its residual in memory, and loses it when it is
        restarted or left out.
      workers: the number of workers of all sites; set by the run.
      topology: which sites average with each other: `jd.topology.ring(jobs)` for gossip, in which a site
        reads only what its neighbors write, however many sites there are. The last outer step averages over
        all sites. It needs an algorithm that averages parameters, such as `jd.local_sgd`. None means all
        sites, at every outer step.
      quorum: the number of sites that an outer step waits for, up to `deadline_seconds`. None means all. With
        `round_seconds` it also waits for the others until a twentieth of a round after its end, if they were
        in the round before.
      round_seconds: the time from one outer step to the next, in place of the algorithm's period; at least
        ten times as long as an outer step takes (`outer_seconds` in the metrics). None means the period.
      key_file: the file with the key that all sites share, made by `jaxdist key`. None means the key in the
        environment variable `JAXDIST_KEY`, or no key if that is not set. It needs the extra `sealed`.

    Raises:
      Refused: `job` is out of range, a number is not positive, or `compressor` is not a compressor.

    Example:
      >>> import jaxdist as jd, optax
      >>> experiment = jd.Experiment(
      ...     algorithm=jd.diloco(optax.sgd(0.1), optax.sgd(0.7), period=50),
      ...     task=jd.tasks.digits(8),
      ...     steps=500,
      ...     workers=8,
      ...     joint=jd.Joint("memory://model", job=0, jobs=2),
      ... )
    """

    folder: str | os.PathLike[str]
    job: int = field(kw_only=True)
    jobs: int = field(kw_only=True)
    deadline_seconds: float = field(default=600.0, kw_only=True)
    compressor: Compressor | Feedback | None = field(default=None, kw_only=True)
    workers: int | None = field(default=None, kw_only=True)
    topology: Topology | None = field(default=None, kw_only=True)
    quorum: int | None = field(default=None, kw_only=True)
    round_seconds: float | None = field(default=None, kw_only=True)
    key_file: str | os.PathLike[str] | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        if not isinstance(self.folder, str | os.PathLike) or not str(self.folder):
            raise Refused(
                f"folder={self.folder!r}: expected a folder that all sites reach; write "
                'jd.Joint("gs://BUCKET/model", job=0, jobs=2)'
            )
        object.__setattr__(self, "jobs", check_count("jobs", self.jobs))
        if not is_whole(self.job) or not 0 <= self.job < self.jobs:
            raise Refused(
                f"job={self.job!r} of jobs={self.jobs}: expected a number from 0 to {self.jobs - 1}; write "
                f"job=0 for the first site and job={self.jobs - 1} for the last"
            )
        object.__setattr__(self, "job", check_period("job", self.job, least=0))
        seconds, what = self.deadline_seconds, "how long to wait for another site"
        check_number("deadline_seconds", seconds, write="deadline_seconds=600", what=what)
        if self.round_seconds is not None:
            check_number("round_seconds", self.round_seconds, write="round_seconds=60", zero=False)
        if self.quorum is not None:
            if not is_whole(self.quorum) or not 1 <= self.quorum <= self.jobs:
                raise Refused(
                    f"quorum={self.quorum!r} of jobs={self.jobs}: expected a number from 1 to {self.jobs}; "
                    "write quorum=1 to wait for nobody"
                )
            object.__setattr__(self, "quorum", int(self.quorum))
        if self.key_file is not None:
            sealing.check_name(self.key_file)
        if isinstance(self.compressor, Feedback):
            if self.compressor.rule == "ef21" or self.compressor.learning_rate:
                raise Refused(
                    f"jd.Joint was given {self.compressor!r}: expected plain error feedback, without a "
                    "learning rate; write jd.compress.error_feedback(jd.compress.top_k(0.01))"
                )
        elif self.compressor is not None:
            check_compressor("jd.Joint", self.compressor)

    @property
    def is_lockstep(self) -> bool:
        """Whether all sites take the same steps in a round, and wait for each other."""
        return self.round_seconds is None and self.quorum in (None, self.jobs)

    @property
    def root(self) -> Path:
        """The folder as a path."""
        return paths.folder(self.folder)

    @property
    def key(self) -> bytes | None:
        """The key of the sites, read from its file or the environment; None if there is none."""
        return sealing.read_key(self.key_file)
