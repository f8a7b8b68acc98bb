"""The names in a run folder that the launcher and the sites also need."""

RECORD = "experiment.json"
CHECKPOINTS = "checkpoints"
