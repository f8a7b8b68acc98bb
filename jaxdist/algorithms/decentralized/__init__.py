"""Decentralized algorithms: workers average with their neighbors on a graph."""
