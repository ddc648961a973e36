"""The speedup of two hosts over one machine, on real links: ``make bench-links``."""
