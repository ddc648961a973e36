"""Memory that the ranks of a host share."""

from .available import available_bytes
from .memfd import Bytes, create_file, free_pages, inherited_bytes, use_huge_pages, why_not_shared
from .sharing import ONE_CONTAINER, CannotMap, Collect, Regions, share, share_again

__all__ = [
    "ONE_CONTAINER",
    "Bytes",
    "CannotMap",
    "Collect",
    "Regions",
    "available_bytes",
    "create_file",
    "free_pages",
    "inherited_bytes",
    "share",
    "share_again",
    "use_huge_pages",
    "why_not_shared",
]
