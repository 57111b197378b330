"""Compressors, which encode vectors as bytes and decode them, independently of processes, rounds and optimizers.

To add one, subclass `Compressor` and `register` the class.
"""

# ruff: noqa: F401 (importing a built-in compressor registers it)
from __future__ import annotations

from decent_opt.compression.argmax import ArgMax
from decent_opt.compression.base import MT19937, PHILOX, Compressor, Key, Layout, row_of
from decent_opt.compression.dense import BFloat16, Float16, Identity
from decent_opt.compression.quantize import Int2, Int4, Int8
from decent_opt.compression.randk import RandK
from decent_opt.compression.random import RandomBlocks
from decent_opt.compression.registry import CompressorSpec, make_compressor, names, register
from decent_opt.compression.sign import Sign
from decent_opt.compression.topk import TopK
from decent_opt.compression.topk_global import TopKGlobal

__all__ = ["Compressor", "Key", "Layout", "names", "register"]
