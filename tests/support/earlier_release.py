"""Makes a run of today look like one of an earlier release."""

import json


def date_back(folder, release="0.7.0"):
    """Rewrites the version in the record of a run, and removes its choices of data."""
    file = folder / "experiment.json"
    record = json.loads(file.read_text("utf-8"))
    record["versions"]["jaxdist"] = record["fingerprint"]["versions"]["jaxdist"] = release
    record.pop("data_choices", None)
    file.write_text(json.dumps(record), "utf-8")
