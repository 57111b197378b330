"""`decent_opt.enable`. It imports the launcher only when it is called, which keeps `import decent_opt` light."""

from __future__ import annotations

from decent_opt.config import Source


def enable(config: Source = None) -> None:
    """Compress the communication of all models that this process and its children train, as `decent-opt run` does.

    Use it where that command cannot reach: in Ray workers, in notebooks, and under job scripts that overwrite
    `PYTHONPATH`. Call it on every rank, or in the process that starts the ranks, before you wrap or shard a model or
    create a Trainer. The frameworks may already be imported. If the process group already exists, the first call waits
    for all ranks.

    Calling it again changes nothing unless `config` differs. That config then replaces the earlier one for new models.
    While a distributed model exists, only the all-reduce's options can change.

    With `DECENT_OPT_DISABLE=1` or under `decent-opt run --config off`, it does nothing.

    Args:
        config: A method's name, a dict of options, a JSON or YAML file, JSON text or a `DecentConfig`. The command's
            `--config` overrides it, and it overrides DeepSpeed's block and `DECENT_OPT_CONFIG`, option by option.
            Without any options, the method is the 4-bit all-reduce. With "off", the job runs unchanged.

    Raises:
        ConfigError: If the options are invalid, or if a distributed model or a Trainer was created without them.
        Disagreement: If other ranks do not call it within the process group's timeout, or select another method.
    """
    from decent_opt.launcher.running_process import enable_here

    enable_here(config)
