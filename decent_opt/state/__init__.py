"""What a worker holds: its parameters and buffers, and our entries in the optimizer's state and groups."""
