"""Independent jobs, called sites, that train one model through a folder or a bucket."""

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
