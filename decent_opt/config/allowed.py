"""What each option allows, in the words of the sentence that refuses a value."""

_COUNT = "from {} to 10**15"

ALLOWED = {
    "period": f"an integer {_COUNT.format(1)}, or a list of pairs of them, (from_step, period), whose from_step "
    'begins at 0 and rises, or "auto"',
    "topology": "a name, a matrix (n, n) of weights, a networkx.Graph, a list of these (one a round), or a Topology",
    "warmup_steps": f"an integer {_COUNT.format(0)}",
    "global_every": f"None or an integer {_COUNT.format(1)}",
    "outer_momentum": "a number >= 0 and < 1",
    "outer_rate": "a number > 0 and <= 4",
    "owner_momentum": "a number from 0 to 0.8",
    "momentum_sync": '"local" or "average"',
    "averaged_moment": "True or False",
    "momentum_pull": "a number from 0 to 0.6",
    "waiting_rounds": f"None or an integer {_COUNT.format(0)}",
    "algorithm": '"pd" or "cpd"',
    "compressor": 'a name ("sign", "topk:share=0.01", ...) or a Compressor, and algorithm="cpd"',
    "order": '"paper" or "fresh"',
    "gamma": 'None, a number > 0 and <= 1, "theory" or "auto"',
    "dense": "a list of patterns of parameter names",
    "seed": "an integer from -2**63 to 2**63 - 1",
    "buffers": '"average", "broadcast" or "local", or one of these for each of some patterns of names',
    "overlap_steps": "an integer from 0 to the steps between two rounds",
    "parts": "an integer >= 1 that divides the period",
    "message_dtype": 'None, "bfloat16" or "float16"',
    "message_path": '"auto", "host" or "device"',
    "bucket_mb": "a number > 0 and <= 10**6",
    "timeout": "a number of seconds > 0 and < 10**9",
    "on_nonfinite": '"skip" or "raise"',
    "on_peer_loss": '"raise" or "continue"',
    "sync_init": "True or False",
    "exact_checkpoints": "True or False",
    "host_size": f'None, "auto" or an integer {_COUNT.format(1)}',
    "shard_state": "True or False",
    "shard_group_size": f"None or an integer {_COUNT.format(1)}",
}
