"""``--shard-per-host``: a library shards within each host, and ``AutoSGD`` works between hosts.

Each library has one file with all its private names. ``hosts.py`` has the groups of ranks, and
``shards.py`` gives this rank's shards to a ``Training``.
"""
