"""Checks of a task, its data and its evaluations, before the first step."""
