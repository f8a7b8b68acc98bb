"""Computes batches in other processes, which write them into shared memory."""
