"""FSDP1 (`FullyShardedDataParallel`) with the quantized all-reduce, in the layout that the script has chosen."""
