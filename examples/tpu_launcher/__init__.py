"""The parts of examples/tpu_vm.py. They need only the standard library."""
