"""One-line constructors of published methods, for torch optimizers."""
