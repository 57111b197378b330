"""PD-SGDM: workers average uncompressed parameters with their neighbors. Start at `algorithm.py`."""
