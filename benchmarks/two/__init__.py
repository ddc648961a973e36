"""The worked run of docs/two-machines.md, on one host and on two: make bench-two."""
