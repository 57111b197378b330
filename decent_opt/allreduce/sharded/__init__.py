"""The all-gather and the reduce-scatter of a model that is sharded across hosts. `exchange/sharded.py` creates them.

With FSDP2, their call stacks are:

    FSDP2Adapter.all_gather            integrations/_internal/fsdp/adapter.py
      CachedAllGather.gather_          all_gather.py
        FastPath.prepare               fast_path.py
        PlannedUpdates.exchange        planned_updates.py
        Differences.measure, write     differences.py
        checksum, encode, decode_      compression/lossless.py; `lossless_reference.py` defines the format
        send_and_receive               communication/transport.py
        Host.all_gather_               host.py
    FSDP2Adapter.reduce
      Attachment.should_hold           exchange/attachment.py
      QuantizedReduceScatter.reduce_   reduce_scatter.py
        Host.reduce_scatter_           host.py
        HeldSums.add, totals           held.py
        Batch.encode, decode           messages.py
        send_and_receive               communication/transport.py
"""
