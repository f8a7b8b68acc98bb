"""The life cycle of a training process: its rank, heartbeats, watchdog and exit; never imports JAX."""
