"""DeepSpeed: its engine with gossip, checkpoints, checks, and all that we use of its private names."""
