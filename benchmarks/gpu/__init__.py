"""``make bench-gpu``: the times of steps and rounds on one GPU, which two hosts share."""
