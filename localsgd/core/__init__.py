"""The averagers and the optimizer wrapper on which everything else builds."""
