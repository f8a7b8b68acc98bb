"""Two Flax NNX training loops, each with half of the digits, train one model through a shared folder.

    python examples/site_in_your_loop.py [--site 0 --folder shared] [--steps 200]

Without --site, the script starts both sites as programs on the CPU. With it, start each site in a terminal or
on a machine of its own. If you kill one and start it again, it continues with the model of the other.

It prints:

    site 0 has trained on the digits 0 to 4: test accuracy 0.91 on all digits
    site 1 has trained on the digits 5 to 9: test accuracy 0.91 on all digits
"""

import os
import subprocess
import sys
import tempfile
from functools import partial

import numpy as np
import optax
import tyro
from flax import nnx

import jaxdist as jd


@nnx.jit
def train_step(model, optimizer, images, labels):
    """An ordinary step, which knows nothing of other sites."""

    def loss_fn(model):
        return optax.softmax_cross_entropy_with_integer_labels(model(images), labels).mean()

    optimizer.update(model, nnx.grad(loss_fn)(model))


def train(number: int, *, folder: str, steps: int) -> str:
    """The loop of one site."""
    # Before JAX makes its first array, so that both sites can share a GPU.
    joint = jd.Joint(folder, site=number, sites=2)

    digits = jd.data.digits.load()
    images = digits.train_images.reshape(-1, 64) / 16
    test_images = digits.test_images.reshape(-1, 64) / 16
    labels = digits.train_labels
    site_rows = np.flatnonzero(labels // 5 == number)

    rngs = nnx.Rngs(0)
    model = nnx.Sequential(nnx.Linear(64, 64, rngs=rngs), nnx.relu, nnx.Linear(64, 10, rngs=rngs))
    optimizer = nnx.Optimizer(model, optax.sgd(0.2), wrt=nnx.Param)

    diloco = jd.diloco(optax.identity(), optax.sgd(1.0, momentum=0.7), period=20)
    site = jd.Site(joint, diloco, steps=steps, log=partial(print, file=sys.stderr))
    site.join(model, optimizer)  # NNX objects are updated in place.
    for step in site:
        rows = np.random.default_rng(step).choice(site_rows, 32)
        train_step(model, optimizer, images[rows], labels[rows])
        site.sync(model, optimizer)

    accuracy = (model(test_images).argmax(-1) == digits.test_labels).mean()
    seen = f"the digits {5 * number} to {5 * number + 4}"
    return f"site {number} has trained on {seen}: test accuracy {accuracy:.2f} on all digits"


def run_both_sites(steps: int) -> None:
    """Runs this script twice, as two machines would. Only one program can use a TPU, so both get the CPU."""
    single_process = {
        "JAX_PLATFORMS": "cpu",
        "JAX_NUM_PROCESSES": "1",
        "JAX_COORDINATOR_ADDRESS": "",
    }
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, __file__, f"--folder={folder}", f"--steps={steps}"]
        start = partial(
            subprocess.Popen, env=os.environ | single_process, stdout=subprocess.PIPE, text=True
        )
        sites = [start([*command, f"--site={number}"]) for number in range(2)]
        for site in sites:
            output, _ = site.communicate()
            jd.processes.print_once(output, end="")
    if any(site.returncode for site in sites):
        raise RuntimeError("a site has failed; see its error above")


def main(*, site: int | None = None, folder: str = "shared", steps: int = 200) -> None:
    """Runs one site in a folder, or both in a temporary one."""
    if site is None:
        run_both_sites(steps)
    else:
        jd.processes.print_once(train(site, folder=folder, steps=steps))


if __name__ == "__main__":
    jd.processes.initialize()  # With --site, all hosts of a TPU slice are one site.
    tyro.cli(main)
