"""Internals of the DeepSpeed integration: the engine wrapper, checkpoints, validation and private API access."""
