"""Gradient averaging for PyTorch, with and without DDP."""
