"""What training loses when processes and sites are killed."""
