"""Features that work with any algorithm, and `compose`, which makes one update and one readout of them."""
