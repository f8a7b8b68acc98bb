"""The pages of docs/reference, one module each; `generate.py` writes them."""
