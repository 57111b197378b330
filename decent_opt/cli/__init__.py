"""The `decent-opt` command line: `main` defines the application, and most subcommands have their own module."""

from decent_opt.cli.main import app

__all__ = ["app"]
