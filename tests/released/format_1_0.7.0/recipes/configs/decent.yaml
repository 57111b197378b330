# PD-SGDM instead of the default method, for --decent_opt. `decent-opt config schema` lists all options.
algorithm: pd
period: 8            # optimizer steps between two syncs
topology: ring       # the graph along which workers exchange parameters
warmup_steps: 20     # initial steps with an exact all-reduce
# host_size: auto    # for several hosts with several GPUs each
