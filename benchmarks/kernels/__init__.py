"""The kernels in C against the numba loops of localsgd 0.9.0."""
