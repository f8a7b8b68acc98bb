"""Calls the user's loss and other functions of the model, and collects what they change."""
