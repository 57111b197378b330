"""Adapters that pass the collectives of an ordinary ZeRO engine through `collectives/sharded`; see `engine.py`."""
