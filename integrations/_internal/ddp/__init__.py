"""DDP internals: the integration, communication hooks and their state, bucket layouts and `no_sync`."""
