"""Activate the emulated GPU in every Python process that has this folder on PYTHONPATH, once it imports torch."""

from emulated_gpu.activation import activate_with_torch

activate_with_torch()
