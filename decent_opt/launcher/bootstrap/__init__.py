"""The folder that the launcher puts on PYTHONPATH. Every module in it becomes importable, so it holds only one."""
