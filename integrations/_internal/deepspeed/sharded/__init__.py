"""Adapters that pass the collectives of an ordinary ZeRO engine through `algorithms/sharded`; see `engine.py`."""
