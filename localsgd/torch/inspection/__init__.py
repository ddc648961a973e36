"""Inspects samples of a model's weights, and the tensors that an optimizer keeps."""
