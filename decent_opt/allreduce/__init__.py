"""The default method: the quantized all-reduce of replicas, and the two collectives of sharded models."""
