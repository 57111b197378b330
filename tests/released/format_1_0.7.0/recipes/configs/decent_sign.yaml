# CPD-SGDM instead of the default method, for --decent_opt: one bit per parameter, neighbor and sync.
algorithm: cpd-paper
compressor: sign
order: fresh         # blocks on each sync; paper overlaps it with compute
period: 8            # optimizer steps between two syncs
topology: ring       # a fixed graph with symmetric weights: ring, torus, complete, hypercube
warmup_steps: 20     # initial steps with an exact all-reduce
