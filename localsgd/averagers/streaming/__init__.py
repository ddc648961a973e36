"""Rounds that run in the background, a fragment of the model at a time."""
