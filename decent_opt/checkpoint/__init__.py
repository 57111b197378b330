"""Save and resume a run with one checkpoint part per rank, on the same or a different number of workers."""

from decent_opt.checkpoint.files import latest
from decent_opt.checkpoint.loading import load
from decent_opt.checkpoint.parts import async_save, save

__all__ = ["async_save", "latest", "load", "save"]
