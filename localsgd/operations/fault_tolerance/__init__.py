"""Fault tolerance: training continues when workers are lost."""

from localsgd.operations.fault_tolerance.survival import Survival
from localsgd.operations.fault_tolerance.trained import Trained

__all__ = ["Survival", "Trained"]
