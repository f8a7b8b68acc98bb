"""Runs as reports read them, made without training."""

import json

from jaxdist.run.reports.comparison import Run


def run(rate=0.1, *, seed=0, steps=40, better="higher", metric="test/accuracy", **keywords):
    """A run whose accuracy rises by `rate` in each ten steps."""
    lines = [
        {"step": t, "loss": 1 / t + seed, "bytes_sent": 100 * t, "seconds": t / 10}
        | ({metric: rate * t / 10 + seed / 100} if t % 10 == 0 else {})
        for t in range(1, steps + 1)
    ]
    keywords = {"rate": rate, "seed": seed, **keywords}
    record = {"config": "a.py", "source": "", "keywords": keywords, "better": {"test": better}}
    return Run(lines, record)


def save(folder, made):
    """Writes a run as `jaxdist train` does."""
    folder.mkdir(parents=True)
    (folder / "experiment.json").write_text(json.dumps(made.record))
    (folder / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in made.lines))
