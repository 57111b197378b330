"""A worker's local state: its parameters and buffers, and decent_opt's keys in the optimizer's state and groups."""
