"""The all-gather and the reduce-scatter of a model that is sharded across hosts. Start with `collectives.py`."""
