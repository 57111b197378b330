"""Select how a model averages its gradients, and attach that to its engine. Start at `attachment.py`.

A model's `Attachment` owns its all-reduce (`allreduce.py`) and its sharded collectives (`sharded.py`). They share one
`ExchangeState`, which holds the present method and emits the records. Nothing here knows a framework.
"""
