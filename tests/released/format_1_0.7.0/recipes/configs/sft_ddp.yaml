# The default options, to edit and pass as --decent_opt. They also work with ZeRO-3 and FSDP2.
algorithm: allreduce
bits: 4              # per gradient element between hosts: 2, 3 or 4
