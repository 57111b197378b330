# Accelerate's settings. Under `decent-opt run -- accelerate launch`, a line such as `decent_opt: pd` selects a method.
compute_environment: LOCAL_MACHINE
distributed_type: MULTI_GPU
mixed_precision: bf16
num_machines: 1          # <- number of nodes
machine_rank: 0          # <- rank of this node, starting at 0
main_process_ip: null    # <- address of node 0, if there are several nodes
main_process_port: 29500
num_processes: 4         # <- total over all nodes
rdzv_backend: static
same_network: true
