"""Import Megatron-Core without its warnings."""

import warnings
from importlib import import_module


def import_megatron():
    """Import `megatron.core`, so that its modules can then be imported as usual."""
    with warnings.catch_warnings(action="ignore"):  # about Apex and Transformer Engine
        import_module("megatron.core")
