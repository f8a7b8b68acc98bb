"""`jd.Joint`: the place of a site among several that train one model."""

import os
from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from typing import Any, Literal

from jaxdist import limits
from jaxdist.compress import Compressor, Feedback
from jaxdist.compress.base import check_compressor
from jaxdist.errors import Refused
from jaxdist.processes import gpu_memory
from jaxdist.sites import key_files, sealing
from jaxdist.storage import paths
from jaxdist.topology import Topology
from jaxdist.utils.arguments import check_count, check_number, check_period, is_whole

# The agreed summaries of the inputs, by the name of the stage, and then by the number of the site.
Agreed = dict[str, dict[str, Any]]
SWITCHES = "share_metrics", "wait_for_restart", "unencrypted", "mixed_privacy", "compare_outputs"


@dataclass(frozen=True)
class Joint:
    """Cross-site training: several sites train one model, and synchronize through a shared folder.

    A site, or replica group, is one independently launched run. The experiment describes the whole
    training, with the workers of all sites. Site j of J trains workers j W / J
    to (j + 1) W / J - 1: it reads only their data, and takes the local steps that they would take in a single
    run. At every outer step, each site writes the mean model delta of its workers to the folder, waits for
    the others, and takes the same outer step as they do. So the result is that of a single run with all
    workers, up to the order in which a mean is summed. Mutable collections, such as batch statistics,
    continue from their mean over all workers. The sites may have different numbers of devices and processes,
    and need no network connection except to the folder.

    A training needs all of its sites: if one drops out, the others save after `deadline_seconds`, end with an
    error, and can be resumed. With `min_sites` they continue without it, and wait for it again when it is
    back. It then takes over the outer parameters and the step of the others, and keeps the moments of its own
    optimizers. A site may also start later than the others. In each round the sites
    compare a sketch of their outer parameters. One that has drifted takes over the model of the others, and
    one that computes another outer step ends with an error. A new training needs a new folder.

    `Experiment.stop` and `Keep.best` are decided once for all sites, at the end of each round in which an
    evaluation is due. They use the pooled metrics, if sites share them. Otherwise each site votes by its own
    metrics: a stop needs all votes, and a new best model half of them.

    Sites of unequal speed need not wait for each other. Unlike in the asynchronous algorithms, this is not
    simulated. With `round_seconds`, a round lasts a fixed time, in which each site takes as many steps as it
    can. The step count is then that of the fastest site: at an outer step the others skip to its step, and
    take over its schedules. With `quorum`, an outer step is taken when that many sites have sent their
    updates, and a late update counts in the next one. With either option, an update that is s outer steps
    late has the weight w / (1 + s), where w is the site's `weight`, or else the number of its local steps.
    The last round waits for every site that is running, and without `weight` gives each the mean weight of
    its earlier updates. With a robust aggregator or `clip`, each site has one vote. Results depend on the
    timing.

    With `jd.streaming_diloco`, each round exchanges one fragment, while the site takes `delay` more steps.

    With a key, everything in the folder that carries parameters, statistics or summaries is encrypted and
    authenticated. A message that was altered, replayed or written without the key is ignored and named.
    With `members_file`, each site also signs these files, so that none can write in the name of another.

    Args:
      folder: a path or a URL, `gs://bucket/model`, that all sites can read and write.
      site: the index of this site, starting at 0.
      sites: the number of sites. It must divide the number of workers.
      deadline_seconds: how long to wait for another site at an outer step, after this site has reached it.
        Choose it longer than the slowest site lags behind the fastest one, and longer than a restart that is
        worth waiting for.
      compressor: compresses what a site writes, for a slow network: `jd.compress.int8()` needs a quarter of
        the bytes, `jd.compress.int4()` a seventh. Without one the sites exchange float32. With
        `jd.compress.error_feedback(...)` a site stores its residual beside each checkpoint.
      workers: the number of workers of all sites; set by the run.
      topology: which sites average with each other: `jd.topology.ring(sites)` for gossip, in which a site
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
      weight: the weight of this site in the mean, such as its number of examples. All sites declare one, or
        none does. None means the sum of its `client_weights` or `Task.worker_weights`, or else equal weights.
      min_sites: no round has fewer sites. While too few are there, the others wait; after
        `deadline_seconds` they save and end with an error, and can be resumed. None means all `sites`, unless
        `quorum` or `initial_sites` names fewer, and 1 with `wait_for_restart=False`. It is then at least 3
        for a median, and 2 at a site with `jd.DPSGD`, unless `quorum` or `initial_sites` is 1.
      share_metrics: whether this site shares the sums and counts of its evaluations. All sites then record
        the metrics of the pooled examples of those that do, as `NAME/pooled_METRIC`.
      min_examples: an evaluation with fewer examples at this site is not shared.
      wait_for_restart: whether the others wait for a site that has died, up to `deadline_seconds`. It then
        repeats its steps, and the result is that of a training without the failure. With False, they leave
        it out as soon as its lock shows that it is gone, and do not wait while it catches up.
      initial_sites: the training begins with the sites below this number, and the others join whenever they
        are started. None means all `sites`.
      route: with "gather", each site reads the messages of all others. With "exchange", each averages one
        slice of all messages and publishes it, so that it moves three messages, however many sites
        there are; a compressor is then applied a second time. None means "exchange" where that saves bytes
        and there is no compressor, robust aggregator or topology.
      signing_key_file: the file with this site's own key, made by `jaxdist key FILE --site N`. None means the
        file that `JAXDIST_SIGNING_KEY_FILE` names, if that is set. It needs the extra `sealed`.
      members_file: the file with the public keys of all sites, of which each has a copy. None means the file
        that `JAXDIST_MEMBERS_FILE` names, or no signatures if that is not set. It may be a consortium file
        (docs/sites/consortium.md), whose limits on privacy then hold.
      continue_from: the workdir that this site had in an earlier training, which this one continues in a new
        shared folder and workdir. The members, keys, period, delay and compressor may differ. A site that is
        new leaves it out, and gets the model from the others.
      continue_at: the step of the outer state with which such a training begins; the same at all sites.
        `steps` includes the earlier ones. Without it, `continue_from` fails with a list of the stored steps.
      unencrypted: whether `folder` may be a bucket although the sites have no key.
      mixed_privacy: whether sites with and without `jd.DPSGD` may train together.
      compare_outputs: whether to reject this site if its initial model, or without `Task.predict` its loss,
        gives other outputs on made-up inputs than that of the first site.

    Raises:
      Refused: `site` is out of range, a number is not positive, or `compressor` is not a compressor.

    Example:
      >>> import jaxdist as jd, optax
      >>> experiment = jd.Experiment(
      ...     algorithm=jd.diloco(optax.sgd(0.1), optax.sgd(0.7), period=50),
      ...     task=jd.tasks.digits(8),
      ...     steps=500,
      ...     workers=8,
      ...     joint=jd.Joint("memory://model", site=0, sites=2),
      ... )
    """

    folder: str | os.PathLike[str]
    _: KW_ONLY
    site: int
    sites: int
    deadline_seconds: float = 600.0
    compressor: Compressor | Feedback | None = None
    workers: int | None = None
    topology: Topology | None = None
    quorum: int | None = None
    round_seconds: float | None = None
    key_file: str | os.PathLike[str] | None = None
    weight: float | None = None
    min_sites: int | None = None
    share_metrics: bool = False
    min_examples: int = 10
    wait_for_restart: bool = True
    initial_sites: int | None = None
    route: Literal["gather", "exchange"] | None = None
    signing_key_file: str | os.PathLike[str] | None = None
    members_file: str | os.PathLike[str] | None = None
    continue_from: str | os.PathLike[str] | None = None
    continue_at: int | None = None
    unencrypted: bool = False
    mixed_privacy: bool = False
    compare_outputs: bool = True

    def __post_init__(self) -> None:
        self._check_folder_and_site()
        self._check_rounds()
        self._check_key_files()
        self._check_continuation()
        self._check_compressor()

        # Sites with a local folder may be on one machine. When they begin to train, JAX has taken its memory.
        if self.sites > 1 and "://" not in str(self.folder):
            gpu_memory.allocate_on_demand()

    def _check_folder_and_site(self) -> None:
        if not isinstance(self.folder, str | os.PathLike) or not str(self.folder):
            raise Refused(
                f"folder={self.folder!r}: expected a folder that all sites reach; write "
                'jd.Joint("gs://BUCKET/model", site=0, sites=2)'
            )
        object.__setattr__(self, "sites", check_count("sites", self.sites))
        limits.check(limits.SITES, self.sites, "jd.Joint")
        if not is_whole(self.site) or not 0 <= self.site < self.sites:
            raise Refused(
                f"site={self.site!r} of sites={self.sites}: expected a number from 0 to {self.sites - 1}; "
                f"write site=0 for the first site and site={self.sites - 1} for the last"
            )
        object.__setattr__(self, "site", check_period("site", self.site, least=0))

    def _check_rounds(self) -> None:
        check_number(
            "deadline_seconds",
            self.deadline_seconds,
            write="deadline_seconds=600",
            what="how long to wait for another site",
        )
        if self.round_seconds is not None:
            check_number("round_seconds", self.round_seconds, write="round_seconds=60", zero=False)

        for name in ("quorum", "min_sites", "initial_sites"):
            count = getattr(self, name)
            if count is not None:
                if not is_whole(count) or not 1 <= count <= self.sites:
                    raise Refused(
                        f"{name}={count!r} of sites={self.sites}: expected a number from 1 to {self.sites}; "
                        f"write {name}=1 to let a site continue alone"
                    )
                object.__setattr__(self, name, int(count))

        if self.weight is not None:
            check_number("weight", self.weight, write="weight=len(examples)", zero=False)
        object.__setattr__(self, "min_examples", check_count("min_examples", self.min_examples))
        for name in SWITCHES:
            if not isinstance(getattr(self, name), bool):
                raise Refused(f"{name}={getattr(self, name)!r}: expected True or False")
        if self.route not in (None, "gather", "exchange"):
            raise Refused(f'route={self.route!r}: expected "gather", "exchange" or None')

    def _check_key_files(self) -> None:
        if self.key_file is not None:
            sealing.check_name(self.key_file)
        for name in ("signing_key_file", "members_file"):
            if getattr(self, name) is not None:
                key_files.check_path(name, getattr(self, name))

    def _check_continuation(self) -> None:
        if self.continue_at is not None:
            object.__setattr__(self, "continue_at", check_count("continue_at", self.continue_at))
        if not isinstance(self.continue_from, str | os.PathLike | None) or self.continue_from == "":
            raise Refused(
                f"continue_from={self.continue_from!r}: expected the workdir that this site had in the "
                'earlier training; write continue_from="runs/north"'
            )

    def _check_compressor(self) -> None:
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
        return self.round_seconds is None and self.quorum in (None, self.sites)

    @property
    def root(self) -> Path:
        """The folder as a path."""
        return paths.folder(self.folder)

    @property
    def key(self) -> bytes | None:
        """The key of the sites, read from its file or the environment; None if there is none."""
        return sealing.read_key(self.key_file)


def find_earlier_folder(joint: Joint) -> Path | None:
    """The path of `continue_from`, if the site has one."""
    return None if joint.continue_from is None else paths.folder(joint.continue_from)


def read_keys(joint: Joint) -> key_files.Keys:
    """The shared key, the members and the signing key of a site, as far as it has them."""
    signer = key_files.read_signer(
        joint.signing_key_file,
        joint.members_file,
        site=joint.site,
        sites=joint.sites,
        root=joint.root,
    )
    return key_files.Keys(joint.key, signer)
