"""Import Megatron-Core with every supported version of torch."""

import warnings
from contextlib import nullcontext
from importlib import import_module
from unittest import mock

import torch


def import_megatron():
    """Import `megatron.core`, so that its modules can then be imported as usual.

    Version 0.16.1, the last for Python 3.11, reads `torch.jit.script`, which torch 2.16 lacks. It replaces that value
    with `torch.compile` without calling it, so a placeholder during the import changes nothing else.
    """
    placeholder = nullcontext() if hasattr(torch.jit, "script") else mock.patch("torch.jit.script", None, create=True)
    with placeholder, warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about Apex and Transformer Engine
        import_module("megatron.core")
