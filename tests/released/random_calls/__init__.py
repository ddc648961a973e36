"""Runs random sequences of the core's public calls on a release and on today's source.

    PYTHONPATH=tests .venv/bin/python -m released.random_calls

After each call, both must have the same weights, bit for bit, and the same result, error and
warnings. ``parts.py`` has what a program brings, ``program.py`` draws a training, ``calls.py`` has
the calls, ``record.py`` runs them on one version, and ``__main__.py`` compares two records.
Today's source runs with the kernels and without. ``planned.py`` draws the sequences of high seeds.
"""

FIRST_PLANNED_SEED = 100_000
