"""One-line constructors of published methods."""
