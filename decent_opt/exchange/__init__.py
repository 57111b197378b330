"""Select how a model averages its gradients, and attach that to its engine. Start at `attachment.py`."""
