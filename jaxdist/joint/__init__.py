"""Cross-site training: which sites take part in an outer step, and what they exchange in a folder."""
