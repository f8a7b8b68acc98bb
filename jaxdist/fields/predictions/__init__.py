"""Predictions of a trained model for new files, and how good they are."""
