"""The memory of a process, and of a device."""
