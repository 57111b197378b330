"""Megatron-Core's DistributedDataParallel, with and without its distributed optimizer."""
