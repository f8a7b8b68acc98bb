"""The speed of transformers, compared with PyTorch."""
