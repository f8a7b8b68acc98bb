"""Checks of the user's arguments and algorithm, before anything is compiled."""
