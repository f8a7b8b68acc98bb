"""Small modules that several packages share, and that import none of them."""
