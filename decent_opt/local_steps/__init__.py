"""Local steps: `cpd/`, which also runs `onebit`, and `pd/`. Start at `worker.py`.

The worker decides when to communicate, and an algorithm (`algorithm.py`) what to send. With DDP and `cpd`:

    decentralize                       integrations/ddp.py; stops DDP's reducer, and gives the optimizer a `Worker`
      Worker                           the ranks compare their options (`handshake.py`), form hosts (`hosts.py`), and
                                       select the algorithm (`setup.py`)
    a backward pass                    host_gradients.py; the ranks of each host average their gradients
    Worker.run_step                    `gossip_hook` reaches its parts through the optimizer's hooks
      Worker.before_step
      ScaledSteps.scale                scaled_steps.py
      the optimizer's own update       local_step.py
      Worker.after_step
        AutoPeriod.before_round        auto_period.py
        Algorithm.run_round            algorithm.py; it continues in `cpd/`
    an evaluation or a save            averages/

`integrations/dispatch.py` says how each framework's own synchronization is disabled.
"""
