"""The helpers that recipes import. Users copy the recipes, so a name that a released recipe imports must keep working.

Each is imported on first use, so that a recipe loads only the frameworks that it needs.
"""

# ruff: noqa: F401
from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from decent_opt.recipes.support.chats import is_raw
    from decent_opt.recipes.support.classification import count_of, default_model, evaluate
    from decent_opt.recipes.support.flags import flag, parse
    from decent_opt.recipes.support.job_data import load_data, load_inputs
    from decent_opt.recipes.support.job_file import parse_job
    from decent_opt.recipes.support.job_model import FreeSavedWeights, adapter_config, export_model, load_model
    from decent_opt.recipes.support.job_options import JobArguments, Settings
    from decent_opt.recipes.support.labelled import Labelled, load_images, load_texts
    from decent_opt.recipes.support.labelled import batch as labelled_batch
    from decent_opt.recipes.support.methods import (
        ALGORITHMS,
        AllReduce,
        compressor_flag,
        counted_all_reduce,
        describe,
        is_periodic,
        method_flag,
        method_of,
        name_of,
        options_of,
        order_flag,
        period_flag,
        topology_flag,
    )
    from decent_opt.recipes.support.models import (
        classifier,
        freeze_random_factors,
        image_classifier,
        new_model,
        pretrained,
        sequence_length,
        side_of,
        with_adapters,
        with_padding,
    )
    from decent_opt.recipes.support.preferences import to_preference
    from decent_opt.recipes.support.progress import progress_bar
    from decent_opt.recipes.support.report import Run, report
    from decent_opt.recipes.support.resuming import train_resumably
    from decent_opt.recipes.support.tables import read_columns
    from decent_opt.recipes.support.text import Corpus, load_corpus, read_text, split
    from decent_opt.recipes.support.text import batch as text_batch
    from decent_opt.recipes.support.trainer_report import Start, parse_flags, run_of_trainer
    from decent_opt.recipes.support.workers import device_of, leave_together, one_first, process_group, shards_of, world

_NAMES = {
    "recipes.support.chats": "is_raw",
    "recipes.support.classification": "count_of default_model evaluate",
    "recipes.support.flags": "flag parse",
    "recipes.support.job_data": "load_data load_inputs",
    "recipes.support.job_file": "parse_job",
    "recipes.support.job_model": "FreeSavedWeights adapter_config export_model load_model",
    "recipes.support.job_options": "JobArguments Settings",
    "recipes.support.labelled": "Labelled labelled_batch load_images load_texts",
    "recipes.support.methods": (
        "ALGORITHMS AllReduce compressor_flag counted_all_reduce describe is_periodic "
        "method_flag method_of name_of options_of order_flag period_flag topology_flag"
    ),
    "recipes.support.models": (
        "classifier freeze_random_factors image_classifier new_model pretrained sequence_length side_of with_adapters "
        "with_padding"
    ),
    "recipes.support.preferences": "to_preference",
    "recipes.support.progress": "progress_bar",
    "recipes.support.report": "Run report",
    "recipes.support.resuming": "train_resumably",
    "recipes.support.tables": "read_columns",
    "recipes.support.text": "Corpus load_corpus read_text split text_batch",
    "recipes.support.trainer_report": "Start parse_flags run_of_trainer",
    "recipes.support.workers": "device_of leave_together one_first process_group shards_of world",
}
_MODULES = {name: module for module, names in _NAMES.items() for name in names.split()}
_ORIGINAL_NAMES = {"labelled_batch": "batch", "text_batch": "batch"}

__all__ = list(_MODULES)

if not TYPE_CHECKING:  # Type checkers would accept any name.

    def __getattr__(name: str) -> object:
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"decent_opt.{_MODULES[name]}"), _ORIGINAL_NAMES.get(name, name))
