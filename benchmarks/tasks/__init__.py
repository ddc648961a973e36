"""What local steps cost on tasks of many kinds: ``make bench-tasks``."""
