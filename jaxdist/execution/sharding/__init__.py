"""Which device holds which part of a state or a batch."""
