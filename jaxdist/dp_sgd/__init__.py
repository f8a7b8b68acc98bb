"""DP-SGD on the host: its settings, its sampling, its epsilon and its ledger."""
