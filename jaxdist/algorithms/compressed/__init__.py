"""Algorithms with compressed messages: signs, differences, or the largest entries."""
