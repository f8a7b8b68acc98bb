"""What makes the tests faster: forked processes, and plots that are not drawn."""
