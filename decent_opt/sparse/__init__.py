"""`sparse`: cyclic m/n blocks for the gradients, and public weights. `method.py` lists its events.

It runs inside a model's collectives, as `ExchangeState.sparse`. An adapter only says, in `prepare_sparse`, where each
parameter is in the tensors that the optimizer updates.

With replicas, the all-reduce passes each bucket to `fresh_and_late.py`, where it waits for the end of the backward
pass. The slices of all buckets leave together when the exchange ends, and the next step's look waits for them. All that
reaches `.grad` is the result of an all-reduce, or of arithmetic that is exact or elementwise, so replicas stay
bit-identical whatever their libraries and thread counts.
"""
