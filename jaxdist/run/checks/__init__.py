"""Checks of a task and its data, before the first step."""
