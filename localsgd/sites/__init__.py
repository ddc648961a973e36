"""Independent jobs, called sites, that train one model through a folder or a bucket.

The store has a numbered log of which sites take part and which samples each holds, and lets only
one site create each entry. In the background, a ``Site`` follows that log: ``Ledger`` says who has
which samples, ``Run`` has the model, and ``Merger`` makes the next merge. ``Reporter`` measures the
link, from which ``automatic.py`` chooses the period. ``SiteAverager`` is the side that trains, and
``Handover`` is all that the two threads share.
"""

from localsgd.sites.adapter import Adapter
from localsgd.sites.averager import SiteAverager
from localsgd.sites.client import Client
from localsgd.sites.lot import Data, Lot
from localsgd.sites.replay import REPLAY
from localsgd.sites.run import Log, Run
from localsgd.sites.stores import Bucket, Folder, Store, Where, open_store

__all__ = [
    "REPLAY",
    "Adapter",
    "Bucket",
    "Client",
    "Data",
    "Folder",
    "Log",
    "Lot",
    "Run",
    "SiteAverager",
    "Store",
    "Where",
    "open_store",
]
