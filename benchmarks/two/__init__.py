"""Is a second machine worth it? Fine-tunes a real model on one host and on two: make bench-two."""
