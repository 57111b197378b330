# Options of decent-opt, for --decent_opt. They also apply to ZeRO-3 and FSDP2, and these values are the defaults.
algorithm: allreduce
bits: 4              # per gradient element between hosts; `decent-opt plan` recommends a width for your link
