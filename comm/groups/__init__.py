"""Groups of ranks and workers, and how a job connects them."""
