"""Save and resume a run with one checkpoint part per rank, on the same or a different number of workers.

**Restarts.** Begin the script with `latest`, and start it with `torchrun --max-restarts 3`. On several hosts, also pass
`--rdzv-backend c10d`. With torch 2.13, set `TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1`, or restarted workers often fail or
hang in `init_process_group`.

**Without a shared file system**, save to a local folder on each host, and `load` copies missing parts between them. A
lost host takes its workers' parts with it, unless you save with `exact=False`, which stores the whole average on every
host. `latest` sees only its own disk, so after you replace a host, pass the path to `load` yourself. If a Trainer
without `recovery` loses a host, the averaged model is still on the first one. To resume from that model, delete the
checkpoint's `decent_opt/` folder on all hosts.

**On a different number of workers**, DDP and FSDP2 can load each other's checkpoints. With DeepSpeed, only the number
of replicas can change, and a model with rank-local parameters, such as experts, needs the original number of ranks.
Pass the hook of m/n blocks its saved `tau`, whose default depends on the number of workers. torchao's low-bit moments
become float32 where they are averaged or resharded, also with `exact=False`, and then take more memory.

**Damaged files.** Checksums detect accidents, not tampering. If `load` rejects the folder that `latest` found, move it
away and restart. Files that the Trainer, Accelerate or DeepSpeed write, including those of our DeepSpeed integration,
are verified only with `recovery`. Some checkpoints of version 0.1 have no run ID, so parts from different runs cannot
be told apart. These functions never run code from a checkpoint, but resuming through a framework can (SECURITY.md).
"""

from decent_opt.checkpoint.files import latest
from decent_opt.checkpoint.loading import load
from decent_opt.checkpoint.parts import async_save, save

__all__ = ["async_save", "latest", "load", "save"]
