"""1-bit sync, the default: workers send compressed differences to a global model. Start at `algorithm.py`."""
