"""The command line of `python -m benchmarks.gpu_cost`."""

from __future__ import annotations

import argparse

from benchmarks.gpu_cost import replicated, sharded


def main() -> None:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(
        "python -m benchmarks.gpu_cost", description=replicated.__doc__, formatter_class=formatter
    )
    replicated.add_arguments(parser)
    sharded_parser = parser.add_subparsers(dest="command").add_parser(
        "sharded",
        help="count the collectives of a model that is sharded across hosts",
        description=sharded.__doc__,
        formatter_class=formatter,
    )
    sharded.add_arguments(sharded_parser)
    arguments = parser.parse_args()
    if arguments.command == "sharded":
        sharded.print_table(arguments)
        return
    if arguments.write and (arguments.options or arguments.workers != replicated.WORKERS or "cpd" in arguments.method):
        parser.error("--write must be used without --options, --workers and --method cpd")
    replicated.print_table(arguments)


if __name__ == "__main__":
    main()
