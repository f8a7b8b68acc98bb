"""What benchmarks share: timing in turns, environments, networks, servers and the page."""
