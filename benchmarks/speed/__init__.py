"""The speed of steps, of start-up and of loading data."""
