"""The default method: the quantized all-reduce of replicas, and the two collectives of sharded models (`sharded/`).

With DDP, the call stack is as follows. FSDP's replicas, DeepSpeed and Horovod use the same classes.

    quantized_hook                     integrations/ddp_quantized.py
      QuantizedAllReduce.start         exchange/allreduce.py; queues the work on a thread (gloo) or a stream (NCCL)
        QuantizedReducer.add           reducer.py
        QuantizedReduction.steps       quantized.py
          reduce_scatter_              collectives/intra_node.py; exact, within a host
          encode, decode_mean          compression/hadamard.py; `hadamard_reference.py` defines the format
          all_gather_                  collectives/intra_node.py
        send_and_receive               communication/transport.py
"""
