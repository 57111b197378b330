"""The building blocks of `allreduce/`, `sparse/` and m/n blocks: memory, transfers, turns and their meter."""
