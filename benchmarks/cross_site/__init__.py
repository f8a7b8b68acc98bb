"""The loss, the traffic and the pauses of sites that train one model."""
