"""The worked run of docs/wrap.md, on one host and on two: make bench-two."""
