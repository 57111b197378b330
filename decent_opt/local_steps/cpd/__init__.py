"""CPD-SGDM: workers send compressed parameter changes to their neighbors. Start at `algorithm.py`."""
