"""Imports DeepSpeed for the CPU, from its folder in the environment."""

import os
import sys
from importlib import import_module

os.environ["DS_ACCELERATOR"] = "cpu"
sys.path.append(f"{sys.prefix}/deepspeed")
# Otherwise it compiles an extension for inference.
import_module("deepspeed").ops.__compatible_ops__ = {}
