"""Adapters that pass the collectives of an ordinary ZeRO engine through `allreduce/sharded`; see `engine.py`."""
