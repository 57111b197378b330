"""`decent-opt run`: start a command, and patch the frameworks in each of its processes.

    the command starts     it exports the options and a `PYTHONPATH`, and becomes the command      `start.py`
                           a watcher reports if no rank became active                              `supervisor.py`
    a rank imports torch   our `sitecustomize` installs a patch for each engine in `ENGINES`       `install.py`
    the ranks connect      they check that all run under decent-opt, with the same flags           `process_group.py`
    a model is built       its engine's patch calls `attach`, as for FSDP2 in                      `fsdp_scripts.py`
    a model is attached    the launcher may pause it on all ranks that train together              `decision.py`

It pauses and resumes only at exchanges. Ranks that the engine does not know, such as other pipeline stages, learn its
decisions from polls in torch's store. Nobody waits in a poll, so a rank that never trains cannot make the job hang.

Local steps begin only where a script or the Trainer asks for them, and `own_loops.py` stops any other loop.
"""
