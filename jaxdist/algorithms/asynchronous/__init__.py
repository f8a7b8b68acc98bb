"""Asynchronous algorithms: workers send gradients as soon as they finish them, on a simulated clock."""
