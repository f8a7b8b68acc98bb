"""Small models, data sets and servers that stand in for real ones."""
