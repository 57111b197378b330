"""CPD-SGDM: workers send compressed parameter changes to their neighbors. `algorithm.py` has the equations.

A round mixes one fragment of the model, and sends the next:

    CPDSGDMAlgorithm.finish_round      algorithm.py
      CompressedGossip.receive         gossip.py; adds the last round's messages to z
    CPDSGDMAlgorithm.exchange
      CompressedGossip.mix             x += gamma z
      CompressedGossip.send
        encode                         fused_ops.py; q = sign(x - xhat) with scales, xhat += q
        stamp, seal                    messages/message.py; the header and checksum
        SendRecv                       messages/send_recv.py
          DistributedTransport.post    communication/distributed.py; gloo's send and recv
      receive_in_thread                communication/message_thread.py; runs during the next step

With a single fragment, `send` does the mixing itself, so that a kernel can fuse it with the encoding. On a GPU, the
message thread also posts the messages, from a copy in host memory.
"""
