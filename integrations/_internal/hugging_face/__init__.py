"""Internals of the Accelerate and Trainer integrations: FSDP2, per-rank checkpoints, metrics and checks."""
