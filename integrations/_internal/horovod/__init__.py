"""Horovod: a transport over it, and compressed exchanges of gradients."""
