"""The time to DDP's held-out loss, with real passes on real links: ``make bench-links``."""
