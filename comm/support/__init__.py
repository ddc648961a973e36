"""Logging, units and patches of other libraries."""
