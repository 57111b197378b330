"""Horovod internals: a transport and compressed gradient exchanges."""
