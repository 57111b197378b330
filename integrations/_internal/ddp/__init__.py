"""DDP internals: communication hook state, bucket layouts, block exchanges and per-host gradient averaging."""
