"""Load and check everything that a job reads before its model: the options, the tokenizer and the data."""

import logging
import math
from collections.abc import Callable, Iterator
from copy import deepcopy
from functools import partial
from itertools import compress
from pathlib import Path
from typing import Any

import numpy as np
from transformers import AutoTokenizer
from trl.chat_template_utils import get_training_chat_template

from decent_opt.communication.gather import gather_in_group
from decent_opt.config import DecentConfig
from decent_opt.config.sources import is_off
from decent_opt.errors import ConfigError, describe_error
from decent_opt.integrations._internal.hugging_face.job_record import ROWS_DIGEST
from decent_opt.integrations._internal.hugging_face.reference_cache import share_reference_cache
from decent_opt.monitoring.activity import active_on_error
from decent_opt.recipes.support.chat_fields import Fields
from decent_opt.recipes.support.chat_formats import CONVERSATIONS, Chat, to_chat, to_text
from decent_opt.recipes.support.chat_tables import KNOWN_COLUMNS, MAPPABLE, mapped_rows, rows_in
from decent_opt.recipes.support.chat_tokens import measure_rows, with_labels
from decent_opt.recipes.support.chats import Converter, chat_dataset, is_raw
from decent_opt.recipes.support.job_checks import check_data_options, check_training_options
from decent_opt.recipes.support.job_kernels import check_kernels
from decent_opt.recipes.support.job_mixture import EntryPlace, mixture_reader
from decent_opt.recipes.support.job_model import check_model_options, hub_options
from decent_opt.recipes.support.job_options import Settings
from decent_opt.recipes.support.models import pretrained
from decent_opt.recipes.support.reasoning import (
    can_prompt_with_empty_block,
    inserts_empty_block,
    with_empty_block_in_prompts,
)
from decent_opt.recipes.support.resuming import choose_checkpoint
from decent_opt.recipes.support.rows import column_mapping
from decent_opt.recipes.support.workers import one_first, world

logger = logging.getLogger(__name__)


@active_on_error()
def load_inputs(settings: Settings, arguments: Any, load: Callable[..., Any]) -> tuple[Any, Any, Any]:
    """Return the tokenizer, the training set, and the test set or None. All ranks must call this.

    Args:
        load: A function like `load_data`.

    Raises:
        ConfigError: On every rank, if an input is missing or invalid on any host.
    """
    with settings.job_file.naming():
        choose_checkpoint(arguments)
    share_reference_cache(arguments)  # With `--decent_opt off`, no mixin does this.
    with one_first(), settings.job_file.naming():
        if not is_off(arguments.decent_opt):
            with settings.job_file.inside("decent_opt"):
                DecentConfig.load(arguments.decent_opt)
        check_training_options(settings, arguments)
        check_model_options(settings, arguments)
        tokenizer = pretrained(AutoTokenizer, settings.model, **hub_options(settings, arguments))
        check_kernels(settings, arguments)
        if settings.chat_template:
            tokenizer.chat_template = settings.chat_template
        train_set, test_set, digests = load(settings, arguments, tokenizer)
        check_data_options(arguments, tokenizer, train_set)
    # Ranks with different data would take different numbers of steps, and wait for each other forever.
    if len(set(gather_in_group(digests))) > 1:
        raise ConfigError("--data and --test must contain the same chats on every host. Copy the same files to all.")
    setattr(arguments, ROWS_DIGEST, digests[0])
    return tokenizer, train_set, test_set


def load_data(
    settings: Settings, arguments: Any, tokenizer: Any, convert: Converter = to_chat
) -> tuple[Any, Any, tuple[str, str]]:
    """Return the training set, the test set or None, and the digests of their content."""
    tokenizer = _training_tokenizer(settings, arguments, tokenizer)
    if hasattr(arguments, "dataset_text_field"):
        convert = partial(_convert_or_take_text, convert, arguments.dataset_text_field, settings.text_format)
    train_set, has_answer, train_digest = _load_rows(settings, arguments, tokenizer, convert, is_test=False)
    test_set, test_digest = None, ""
    if settings.test or settings.test_datasets:
        test_set, test_has_answer, test_digest = _load_rows(settings, arguments, tokenizer, convert, is_test=True)
        test_set = _select(test_set, np.flatnonzero(test_has_answer), arguments)
    order = np.arange(len(train_set))
    if size := settings.test_split_size:
        rows = size * len(train_set) if size < 1 else size
        if not 0 < rows <= len(train_set) - 1:
            raise ConfigError(
                f"--test_split_size must be a fraction or a count that leaves some of the {len(train_set)} rows to "
                f"train on, got {size:g}."
            )
        # TRL's own split has no seed, so each rank would hold out other rows.
        order = np.random.default_rng(arguments.seed).permutation(len(train_set))
        held_out = math.ceil(rows)
        test_rows, order = np.split(order, [held_out])
        test_set = _select(train_set, test_rows[has_answer[test_rows]], arguments)
    return _select(train_set, order[has_answer[order]], arguments), test_set, (train_digest, test_digest)


def _load_rows(
    settings: Settings, arguments: Any, tokenizer: Any, convert: Converter, is_test: bool
) -> tuple[Any, Any, str]:
    """Return the training or the test data, whether each row has an answer within `max_length`, and their digest."""
    sources = ("test", "test_datasets") if is_test else ("data", "datasets")
    files, entries = (getattr(settings, name) for name in sources)
    mapping = column_mapping(settings.map_columns, MAPPABLE)
    own_names = (*mapping.values(), getattr(arguments, "dataset_text_field", "text"))
    known = KNOWN_COLUMNS | {name.lower() for name in own_names}
    read = partial(rows_in, files, known) if files else mixture_reader(entries, known)

    def allows(switch: str, place: str = "") -> bool:
        """Return whether a switch of `ROW_SWITCHES` is on for the row in a place, or without one, for all rows."""
        in_file = settings.job_file.options
        if getattr(settings, switch) and (switch not in in_file or any(name in in_file for name in sources)):
            return True
        owners = [place.entry] if isinstance(place, EntryPlace) else entries
        return not files and all(getattr(entry, switch) for entry in owners)

    dataset, digest, places = chat_dataset(
        partial(mapped_rows, read, mapping) if mapping else read,
        tokenizer,
        convert,
        partial(allows, "skip_invalid_rows"),
        settings.text_format,
        settings.label_meaning,
        settings.drop_unrendered,
    )
    if not is_test:
        _check_loss_options(arguments, dataset)
    dataset = _with_masks(arguments, tokenizer, dataset, is_announced=not is_test)
    may_cut = partial(allows, "truncate_long_rows")
    return dataset, _check_lengths(arguments, tokenizer, dataset, places, may_cut, is_test), digest


def _check_lengths(
    arguments: Any,
    tokenizer: Any,
    dataset: Any,
    places: Callable[[], Iterator[str]],
    may_cut: Callable[..., bool],
    is_test: bool,
) -> Any:
    """Return whether each row keeps some of its answer. Raise `ConfigError` if TRL would cut a row that it may not."""
    limit = arguments.max_length
    is_packed = getattr(arguments, "packing", False)
    if is_test and getattr(arguments, "eval_packing", None) is not None:
        is_packed = arguments.eval_packing
    if limit is None or (is_packed and arguments.packing_strategy != "bfd"):  # The others split long rows.
        return np.ones(len(dataset), bool)
    lengths, starts = measure_rows(dataset, tokenizer, arguments)
    if arguments.truncation_mode == "keep_end" and not is_packed:  # The user has chosen to cut the prompts.
        lengths = lengths - starts
        starts = np.zeros_like(starts)
    is_cut = lengths > limit
    has_answer = ~is_cut | (starts < limit)
    if is_cut.any() and not may_cut():
        long_rows = compress(zip(places(), lengths, strict=True), is_cut)
        if refused := [(place, length) for place, length in long_rows if not may_cut(place)]:
            raise ConfigError(
                f"--max_length must be at least {max(length for _, length in refused)} without --truncate_long_rows, "
                f"got {limit}, which cuts the answers of {len(refused)} of {len(dataset)} rows. The first is "
                f"{refused[0][0]}."
            )
    if is_cut.any() and world()[0] == 0:
        message = "Cut %d of %d rows to %d tokens, and skipped %d of those, which had no answer left."
        logger.warning(message, is_cut.sum(), len(dataset), limit, (~has_answer).sum())
    return has_answer


def _select(dataset: Any, rows: Any, arguments: Any) -> Any:
    if not len(rows):
        raise ConfigError(f"--max_length must leave room for an answer, got {arguments.max_length}. Increase it.")
    return dataset.select(rows)


def _training_tokenizer(settings: Settings, arguments: Any, original: Any) -> Any:
    """Return a tokenizer with the template and the tokens that the trainer will use. The original is not changed."""
    source = getattr(arguments, "chat_template_path", None)
    needs_masks = getattr(arguments, "assistant_only_loss", False)
    if not (source or needs_masks or getattr(arguments, "eos_token", None)):
        return original
    tokenizer = deepcopy(original)
    tokenizer.eos_token = arguments.eos_token or tokenizer.eos_token
    if source:
        _replace_template(tokenizer, source)
    if needs_masks and tokenizer.chat_template and "endgeneration" not in str(tokenizer.chat_template):
        try:
            tokenizer.chat_template = get_training_chat_template(tokenizer)
        except ValueError:
            raise ConfigError(
                f"--assistant_only_loss must be false for {source or settings.model!r}, whose chat template does not "
                "mark the assistant's tokens, got true."
            ) from None
    return tokenizer


def _replace_template(tokenizer: Any, source: str) -> None:
    """Apply `chat_template_path` as TRL does, whose `clone_chat_template` needs the loaded model."""
    try:
        if source.endswith((".jinja", ".j2")):
            tokenizer.chat_template = Path(source).read_text("utf-8")
            return
        other = AutoTokenizer.from_pretrained(source)
        tokenizer.chat_template = other.get_chat_template()
    except (OSError, ValueError) as error:
        raise ConfigError(f"--chat_template_path {source!r} cannot be loaded: {describe_error(error)}") from error
    vocabulary = tokenizer.get_vocab()
    tokenizer.add_tokens([token for token in other.added_tokens_decoder.values() if token.content not in vocabulary])
    tokenizer.eos_token = other.eos_token


def _convert_or_take_text(convert: Converter, column: str, text_format: str, row: dict[str, Any]) -> Chat:
    """Convert a row, unless the job asks for its text column and TRL would read that column too."""
    is_requested = column != "text" or (text_format == "raw" and column in row)
    if is_requested and not Fields(row).first_of(("completion", *CONVERSATIONS)):
        return to_text(row, column)
    return convert(row)


def _check_loss_options(arguments: Any, train_set: Any) -> None:
    if not is_raw(train_set):
        return
    if getattr(arguments, "assistant_only_loss", False):
        raise ConfigError("--assistant_only_loss must be false for raw text, which has no messages, got true.")
    if getattr(arguments, "completion_only_loss", None) and "completion" not in train_set.column_names:
        raise ConfigError("--completion_only_loss must be unset for text without a completion, got true.")


def _with_masks(arguments: Any, tokenizer: Any, dataset: Any, is_announced: bool) -> Any:
    """Keep the template's empty reasoning blocks out of the loss, and the prompts of rows that have a completion."""
    is_dpo = "chosen" in dataset.column_names
    is_affected = can_prompt_with_empty_block if is_dpo else inserts_empty_block
    has_blocks = not is_raw(dataset) and is_affected(tokenizer)
    if has_blocks and is_announced and world()[0] == 0:
        print("The chat template adds an empty reasoning block to answers without reasoning. The loss excludes it.")
    if has_blocks and is_dpo:
        return with_empty_block_in_prompts(dataset)
    if has_blocks or "prompt_length" in dataset.column_names:
        return with_labels(dataset, tokenizer, arguments, has_blocks)
    return dataset
