"""``localsgd wrap``: AutoSGD in a program that uses DDP and knows nothing of localsgd.

Nothing here is for programs to import. ``startup/sitecustomize.py`` sends a few calls of torch to
``calls.py``. A wrapper stays torch's own until an optimizer has its parameters; then ``job.py``
gives both to a ``Training``, and ``ddp.py`` replaces the wrapper's reducer.
"""
