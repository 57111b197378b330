"""Accelerate and the Trainer: FSDP2, every rank's part of a checkpoint, metrics of rounds, checks."""
