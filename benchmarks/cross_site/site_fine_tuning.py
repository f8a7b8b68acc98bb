"""Two sites fine-tune all weights of a pretrained model through an S3 server on a slow link.

    python -m benchmarks site_fine_tuning    # needs root, util-linux, iproute2 and the extra `pretrained`

Each site runs configs/language_model.py on its own cores, with its own part of CPython's standard library.

The uploads and downloads of both sites share one link. The share of training compares the steps, each counted
as the median one, with the pauses for outer steps (`outer_seconds`). It leaves out loading, evaluating and
saving. After the last step the sites upload an uncompressed snapshot of 1.1 GB, for which the benchmark lifts
the limit: it would take about seven minutes on this link. An accelerator takes much shorter steps, and needs
a period and a delay that last as many seconds as here.
"""

import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.convergence.less_communication import corpus
from benchmarks.harness.site_network import FAST_MEGABITS, ROOT, Network, isolated
from jaxdist.errors import Refused
from jaxdist.run.config.recipes import format_flags

SITES = 2
RECIPE = {"algorithm": "streaming_diloco", "merge": "progress", "batch_size": 1, "test_windows": 4}


def step_seconds(records: Sequence[Mapping[str, Any]]) -> float:
    """The median time of a step. The records of one call of the compiled step have the same time."""
    steps = {x["seconds"]: x["step"] for x in records}
    return float(np.median(np.diff([*steps]) / np.diff([*steps.values()])))


def share_of_training(records: Sequence[Mapping[str, Any]]) -> float:
    """The percentage of the steps in the time of the steps and the pauses for outer steps.

    >>> records = [{"step": i, "seconds": x} for i, x in enumerate([2, 4, 8, 10])]
    >>> records[2]["outer_seconds"] = 2
    >>> share_of_training(records)
    80.0
    """
    training = len(records) * step_seconds(records)
    return 100 * training / (training + sum(x.get("outer_seconds", 0) for x in records))


def train(network: Network, model: str, megabits: float, options: dict[str, Any]) -> list[Any]:
    """Returns the metrics records and the peak memory of each site."""
    files, cores = corpus(), sorted(os.sched_getaffinity(0))
    command = [sys.executable, "-m", "jaxdist", "train", ROOT / "configs" / "language_model.py"]
    command += ["--model", model, "--sites", SITES, "--folder", network.bucket(), "--unencrypted"]
    command += [*format_flags(RECIPE | options).split(), "--held-out", *files["test"][:4]]
    network.limit(megabits)
    for site in range(SITES):
        pinned = "taskset", "-c", ",".join(map(str, cores[site::SITES] or cores))
        mine = "--site", site, "--workdir", site, "--file", *files["train"][site:40:SITES]
        network.start(str(site), *pinned, *command, *mine)
    steps, logs = options["steps"], [f"{site}/metrics.jsonl" for site in range(SITES)]
    network.wait(lambda: all(len(network.records(x)) >= steps for x in logs), 600 + 60 * steps)
    network.limit(FAST_MEGABITS)  # The final snapshot is not compressed, and would take minutes.
    network.wait(network.has_ended, 1200)
    return [(network.records(logs[i]), network.peak_bytes[str(i)]) for i in range(SITES)]


def measure(
    *,
    model: str = "HuggingFaceTB/SmolLM2-135M",
    megabits: float = 20.0,
    compress: str = "sign",
    period: int = 40,
    fragments: int = 2,
    delay: int = 10,
    rounds: int = 2,
    context: int = 128,
) -> str:
    """Measures the table.

    Args:
      model: a name on Hugging Face, or a folder
      megabits: the rate of the link, which the uploads and downloads of both sites share
      compress: the compressor, as the config names it
      period: the steps of a round
      fragments: the parts in which the model is sent
      delay: the steps for which a fragment travels
      rounds: the length of the training
      context: the tokens of a step at each site
    """
    if rounds < 2:
        raise Refused(f"--rounds {rounds}: the first round compiles; write --rounds 2")
    if not Path(model).is_dir():  # The private network cannot reach the hub.
        from huggingface_hub import snapshot_download

        model = snapshot_download(model, allow_patterns=["*.json", "*.safetensors"])
    steps = rounds * period
    options = {"compress": compress, "period": period, "fragments": fragments, "delay": delay}
    options |= {"steps": steps, "context": context}
    sites = isolated(train, model=os.path.abspath(model), megabits=megabits, options=options)
    columns = [
        {
            "time spent training after the first round (%)": share_of_training(records[period:]),
            "the same with the first round, which compiles (%)": share_of_training(records),
            "a step (s)": step_seconds(records),
            "from the start to the last step (s)": records[-1]["seconds"],
            "updates written (MB)": sum(x.get("outer_bytes_written", 0) for x in records) / 1e6,
            "peak memory (GB)": peak_bytes / 1e9,
            "test perplexity before": records[-1]["test/perplexity_before"],
            "test perplexity after": records[-1]["test/perplexity"],
        }
        for records, peak_bytes in sites
    ]
    rows = [f"| {name} | {' | '.join(f'{x[name]:,.1f}' for x in columns)} |" for name in columns[0]]
    setting = (
        f"The link has {megabits:g} Mbit/s, and the options are `{format_flags(RECIPE | options)}`."
    )
    return "\n".join(["| | site 0 | site 1 |", "|---|--:|--:|", *rows, "", setting])
