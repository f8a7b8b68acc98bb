"""The model adapter: splits any model into arrays, selects among them, and merges them back by path."""
