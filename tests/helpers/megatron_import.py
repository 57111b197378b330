"""Import Megatron-Core so that its DDP also runs on CPUs."""

import pickle
import warnings
from functools import cache
from unittest import mock

import torch


@cache
def import_megatron():
    """Import `megatron.core`, so that its modules can then be imported as usual."""
    # Its import restricts torch's unpickling in the whole process, which later tests share. The patches undo that.
    with (
        warnings.catch_warnings(action="ignore"),  # about Apex and Transformer Engine
        mock.patch.object(torch.storage, "_load_from_bytes", torch.storage._load_from_bytes),
        mock.patch("torch.distributed.checkpoint.filesystem.pickle", pickle),
    ):
        from megatron.core.distributed.param_and_grad_buffer import _ParamAndGradBucketGroup as Buckets

    if not torch.cuda.is_available():  # It asks for the stream, but uses it only after a CUDA graph.
        Buckets.start_grad_sync = mock.patch("torch.cuda.current_stream", mock.Mock())(Buckets.start_grad_sync)
