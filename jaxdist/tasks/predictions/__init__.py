"""Prediction and evaluation on new files with a trained model."""
