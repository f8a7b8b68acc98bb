"""Language modeling, with bytes or subword tokens."""
