"""Recommendation from ratings and clicks."""
