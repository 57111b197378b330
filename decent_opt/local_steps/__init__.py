"""The methods with local steps. Start at `worker.py`."""
