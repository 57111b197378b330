"""Count what the methods cost on a simulated GPU.

`replicated.py` has the table for models with replicas, and `sharded.py` the one for sharding across hosts.
"""

import os

os.environ.setdefault("TRITON_INTERPRET", "1")  # Triton reads it when it is imported
