"""1-bit sync: workers send compressed differences to a global model. Start at `algorithm.py`."""
