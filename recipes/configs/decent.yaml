# How the workers mix; what a recipe takes with --decent_opt. `decent-opt config schema` lists all options.
# The figures are what another value adds to the test loss of lora and seq2seq: `python benchmarks/recipe_defaults.py`.
period: 8            # optimizer steps between two rounds; 4: at best -0.014, 16: at worst +0.033
topology: ring       # who mixes with whom; complete: at best -0.004, one-peer-exponential: at worst +0.013
warmup_steps: 20     # steps with averaged gradients first, as Adam-type optimizers need; none: +0.008 and -0.010
# host_size: auto    # on several hosts with several GPUs each
