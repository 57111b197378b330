# The quantized all-reduce instead of the default method, for --decent_opt. It also works with ZeRO-3 and FSDP2.
algorithm: allreduce
bits: 4              # per gradient element between hosts; `decent-opt plan` recommends a width for your link
