"""The accuracy, the speed and the traffic of DP-SGD."""
