"""Implementation of the integrations, with one folder per framework. Users import the modules beside this folder.

The launcher, the Trainer, Accelerate and the Python API create the same adapters (`exchange/attachment.py`):

    DDP              ddp/script_hooks.py
    FSDP2, HSDP      fsdp/adapter.py
    FSDP1            fsdp1/adapter.py
    DeepSpeed        deepspeed/sharded/adapter.py; in stage 0 without model parallelism, deepspeed/allreduce.py
    Megatron-Core    megatron/adapter.py
    Horovod          horovod/adapter.py
"""
