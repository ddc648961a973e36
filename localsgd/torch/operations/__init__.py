"""Checkpoints, fault tolerance and sampling for PyTorch."""
