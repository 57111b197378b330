"""An emulated CUDA device for machines without a GPU, with an `nccl` backend and a race checker.

    PYTHONPATH=$PWD/tests/emulator decent-opt run -- torchrun --nproc-per-node 2 train.py

That one setting activates it in every process. `tests/README.md` says what it covers, and `CONTRIBUTING.md` how to
test with it. These variables adjust it:

    EMULATED_GPU_TRITON=interpreter   Run the real Triton kernels instead of their stand-ins (`kernels.py`).
    EMULATED_GPU_LOG=FILE             Append the findings to a file. By default they are printed, and the process fails.
    EMULATED_GPU_SHARED=1             Reject ranks with the same NCCL_HOSTID, as NCCL does if they share a GPU.
    EMULATED_GPU_BROKEN=1             Decode gradients with the wrong sign, to check that tests notice a broken kernel.
    CUDA_VISIBLE_DEVICES=0,1          Set the number of devices. By default, each rank of a host has one.

Tests use `checks.py`, `machines.py` and `kernels.triton`. Importing this package imports nothing, since every Python
process does so.
"""
