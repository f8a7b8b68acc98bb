"""Gives microbatches and data-parallel workers the loss, the gradient and the metrics of the whole batch.

`analysis.py` compares the loss for one part of the batch with that for the whole, `plan.py` turns the result
into programs, and `passes.py` runs these in a step. docs/project/engine.md explains the method.
"""
