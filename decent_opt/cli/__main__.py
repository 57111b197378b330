"""Run the `decent-opt` command line as `python -m decent_opt.cli`."""

from decent_opt.cli import app

app(prog_name="decent-opt")
