"""Exact checks that refuse a program whose result would be wrong."""
