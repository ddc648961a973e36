"""What local steps cost in fine-tunings of pretrained models: ``make bench-loss``."""
