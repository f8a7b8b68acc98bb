"""Checks of the user's arguments, loss and algorithm, before anything is compiled."""
