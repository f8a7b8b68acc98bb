"""Sites that train one model together, as threads of a test, which says where they stop and wait."""

import threading

import jax
import jax.numpy as jnp
import numpy as np
import runs
from references.problem import quadratic

import jaxdist as jd
from jaxdist.cli import key as key_command
from jaxdist.sites.folder import message_headers, messages, rounds
from jaxdist.sites.folder.shared_folder import Shared

WORKERS = 4
PERIOD = 3
PROBLEM = quadratic(WORKERS, 2, seed=1, noise=0.1)


class Stopped(Exception):
    """Ends a site at once, as a failing host does: nothing more is saved."""


class Batches:
    """The batches of `PROBLEM`; at some steps something happens first, once."""

    workers = WORKERS

    def __init__(self, events):
        self.events = dict(events)

    def batch(self, step, *, workers=None):
        """The rows of some workers, or of all."""
        if event := self.events.pop(step, None):
            event()
        rows = slice(None) if workers is None else [*workers]
        return {name: x[rows] for name, x in PROBLEM.arrays(step).items()}


def loss(x, batch, key):
    """That of `PROBLEM`."""
    r = x - batch["b"]
    return r @ batch["A"] @ r / 2, {}


def noisy_loss(x, batch, key):
    """The same with noise that each worker draws for itself."""
    return loss(x, batch, key)[0] + 0.1 * x @ jax.random.normal(key, x.shape), {}


def experiment(algorithm, *, steps, joint=None, events=(), loss_fn=loss, **more):
    """An experiment on `PROBLEM`."""
    task = jd.tasks.Task(
        init=lambda key: jnp.zeros(PROBLEM.dimension), loss_fn=loss_fn, stream=Batches(events)
    )
    options = {"save_every": PERIOD, "steps_per_call": 1, "writers": (), **more}
    return jd.Experiment(
        algorithm=algorithm, task=task, workers=WORKERS, steps=steps, joint=joint, **options
    )


def train(experiment, folder, lines=None, resume="auto"):
    """Trains an experiment in a folder; returns its parameters, or None if the test has stopped it."""
    lines = [] if lines is None else lines
    try:
        return np.asarray(jd.train(experiment, folder, resume=resume, log=lines.append).params)
    except Stopped:
        return None


def together(*functions):
    """Calls functions at the same time; returns their results, or raises the first error."""
    results = [None] * len(functions)
    errors = []

    def call(index, function):
        try:
            results[index] = function()
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=call, args=item) for item in enumerate(functions)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if errors:
        raise errors[0]
    return results


def stops():
    """An event that ends the site."""
    raise Stopped


def stored(root, site):
    """The rounds for which a site has written a message."""
    return message_headers.list_rounds(Shared(root), message_headers.message_folder(site))


def has_message(root, site, number):
    """Whether a site has written its message for a round."""
    return number in stored(root, site)


def write(shared, site, number, message, **header):
    """Writes a message in the name of a site."""
    prepared = messages.prepare(message, message_headers.Header(**header))
    prepared = prepared._replace(
        header=message_headers.sign_update(shared, number, prepared.header)
    )
    messages.write(shared, message_headers.message_folder(site), number, prepared)


def make_signing_keys(folder, sites):
    """Writes a key for each site and the file of members, and returns each site's options of `jd.Joint`."""
    files = [folder / f"site{site}.key" for site in range(sites)]
    for site, file in enumerate(files):
        key_command.run(file, site=site)
    members_file = folder / "members.txt"
    members_file.write_text("".join(file.read_text() for file in sorted(folder.glob("*.key.pub"))))
    return [{"signing_key_file": file, "members_file": members_file} for file in files]


def files_of(root, site, number):
    """The files of a message: those of its arrays, and last its head."""
    folder = root / message_headers.message_folder(site)
    return [*sorted(folder.glob(f"arrays/{number}/*")), folder / f"{number}{message_headers.HEAD}"]


def damage(file):
    """Changes one bit of a file."""
    data = file.read_bytes()
    file.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))


def decided(root, number):
    """An event that waits until the members of a round are known."""
    return lambda: runs.until(lambda: rounds.read(Shared(root), number))


def returning(root, site, number):
    """An event that waits until a site has asked the others to wait for it in a round."""
    file = root / "returning" / str(site)
    return lambda: runs.until(lambda: file.exists() and file.read_text() == str(number))
