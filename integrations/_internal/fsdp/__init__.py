"""Internals of the FSDP2 integration."""
