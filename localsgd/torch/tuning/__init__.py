"""``AutoSGD`` for PyTorch, and the safeguards of its local steps."""
