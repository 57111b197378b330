"""Parse a job file and the flags that override it, with TRL's parser.

TRL would make the file's values the parser's defaults, whose types and choices argparse does not check. Here they
become flags wherever a flag can express them.
"""

import os
import sys
from argparse import Action, Namespace
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import fields
from difflib import get_close_matches
from functools import partial
from pathlib import Path
from types import UnionType
from typing import Any, NoReturn, Union, get_args, get_origin, get_type_hints

import torch
from trl import TrlParser

from decent_opt.config.sources import read_mapping
from decent_opt.errors import ConfigError
from decent_opt.recipes.support.job_dialects import ADVICE, TEXT_KEYS, translate
from decent_opt.recipes.support.job_options import DatasetEntry, JobFile, Settings
from decent_opt.recipes.support.progress import hide_library_bars_in_pipes

# Groups of options that set the same thing. A flag for one of them replaces all in the job file.
ALTERNATIVES = (
    ("model", "model_name_or_path"),
    ("data", "datasets"),
    ("test", "test_split_size", "test_datasets"),
    ("lora", "lora_r"),
    ("target_modules", "lora_target_modules"),
)
# Options whose values are lowercase names, but for which the parser has no choices.
_LOWERCASE = ("report_to", "loss_type", "attn_implementation")
# Options whose mappings have only numbers and switches, which reach their libraries unchecked.
_NUMERIC_MAPPINGS = ("lr_scheduler_kwargs", "gradient_checkpointing_kwargs", "activation_checkpointing_kwargs")
_EMPTY_IS_DEFAULT = ("model_revision", "report_to", "dataset_text_field", "project")
# The keys whose values are text, but that are no flags.
_NESTED_TEXT = ("env", "path", "name", "data_dir", "data_files", "split", "columns", "revision", "subfolder")
_TYPO_SIMILARITY = 0.85  # difflib's default suggests any option with the same first word.


class JobParser(TrlParser):
    """TRL's parser, with errors of one line instead of a list of 200 flags."""

    def __init__(self, program: str, training: Any) -> None:
        self._options: dict[str, Action] = {}
        classes: Any = (Settings, training)
        self._types = get_type_hints(Settings) | get_type_hints(training)
        self.job_file = JobFile()
        super().__init__(classes, prog=program)
        self.add_argument("--config", help="a job file in YAML, whose keys are these flags; flags override it")

    def add_argument(self, *args: Any, **kwargs: Any) -> Action:
        """Add a flag, and allow it as a key of job files."""
        action = super().add_argument(*args, **kwargs)
        if action.choices:
            action.type = partial(_choice, action.choices, action.type or str)
        elif action.dest in _LOWERCASE and action.type is str:
            action.type = _lowercase
        if action.dest not in ("help", "config"):
            self._options.setdefault(action.dest, action)  # A switch's second flag is its negation.
        return action

    def error(self, message: str) -> NoReturn:
        """Raise `ConfigError` instead of printing the usage."""
        raise ConfigError(message)

    def flags_with_job(self, flags: list[str]) -> list[str]:
        """Return the flags of the job file that `--config` names, followed by the given ones."""
        names = [*self._options, *(name for group in ALTERNATIVES for name in group)]
        given = self.parse_args(flags, Namespace(**dict.fromkeys(names)))
        text_keys = {*filter(self._is_text, self._options), *_NESTED_TEXT, *TEXT_KEYS}
        job = read_mapping("--config", Path(given.config), is_json=False, text_keys=text_keys) if given.config else {}
        job = {key: value if key in text_keys else self._meant(key, value) for key, value in job.items()}
        with _naming(given.config):
            job = translate(job, self._options, _evaluates(job, given))
        if given.lora is not None:
            job.pop("use_peft", None)
        elif given.lora_r is not None and job.get("lora"):  # The flag replaces only the rank.
            job["use_peft"] = True
        for group in ALTERNATIVES:
            in_flags = [name for name in group if getattr(given, name) is not None]
            _check_only_one(in_flags)
            with _naming(given.config):
                _check_only_one([name for name in group if job.get(name)])
            if in_flags:
                job = {key: value for key, value in job.items() if key not in group}
        options = {key: value for key, value in job.items() if key in self._options and getattr(given, key) is None}
        self.job_file = JobFile(given.config or "", options)
        with _naming(given.config):
            return self._flags_of(job) + flags

    def _types_of(self, key: str) -> set[Any]:
        """Return the types that an option's annotation allows, such as `list` and `NoneType`."""
        hint = self._types[key]
        alternatives = get_args(hint) if get_origin(hint) in (Union, UnionType) else [hint]
        return {get_origin(one) or one for one in alternatives}

    def _is_text(self, key: str) -> bool:
        """Return whether an option takes only text, or a list of texts."""
        takes_switch = key in ("decent_opt", "fsdp")
        return self._options[key].type is str and self._types_of(key) <= {str, list, type(None)} and not takes_switch

    def _meant(self, key: str, value: Any) -> Any:
        """Return a job's value without the quotes around its numbers and switches."""
        if key == "use_cpu" and value == "auto":  # NCCL needs a GPU for each process.
            return not torch.cuda.is_available() or torch.cuda.device_count() < int(os.getenv("LOCAL_WORLD_SIZE", "1"))
        if key in _NUMERIC_MAPPINGS and isinstance(value, dict):
            return {name: _unquoted(inner) for name, inner in value.items()}
        if key not in self._options:  # It belongs to another dialect.
            return _unquoted(value) if isinstance(_unquoted(value), bool) else value
        if isinstance(value, dict) and key != "decent_opt":
            return _with_switches(value)
        types = self._types_of(key)
        if str in types or not types & {bool, int, float}:
            return value
        value = _unquoted(value)
        return int(value) if int in types and isinstance(value, float) and value.is_integer() else value

    def _flags_of(self, job: dict[str, Any]) -> list[str]:
        """Convert a job's values to flags, and make the others defaults."""
        problems = [_unknown_keys(job, [*self._options, "env"], "a flag of --help")]
        problems += [_unknown_dataset_keys(name, job.get(name, [])) for name in ("datasets", "test_datasets")]
        if any(problems):
            raise ConfigError("; ".join(filter(None, problems)) + ".")
        for entry in (*job.get("datasets", []), *job.get("test_datasets", [])):
            DatasetEntry(**entry)  # Its errors get the file's name here.
        variables = job.pop("env", {})
        if not isinstance(variables, dict):
            raise ConfigError(f"env must map environment variables to values, got {variables!r}.")
        os.environ.update({name: str(value or "") for name, value in variables.items()})
        flags = []
        for key, value in job.items():
            action = self._options[key]
            types = self._types_of(key)
            if value is None and action.default is not None and type(None) not in types:
                if key in _EMPTY_IS_DEFAULT or not (action.default or types & {int, float}):
                    continue
                default = getattr(action.default, "value", action.default)
                raise ConfigError(f"{key} must have a value, got none. Remove the key to use {default!r}.")
            if isinstance(value, dict) and types <= {str, list, type(None)} and key != "decent_opt":
                raise ConfigError(f"{key} must be a value or a list, got the mapping {value!r:.60}.")
            words = _as_flag(action, types, value)
            if not words:
                self.set_defaults_with_config(**{key: value})
            flags += words
        self.parse_args(flags)
        return flags


def parse_job(program: str, training: Any, arguments: Sequence[str] | None = None) -> tuple[Settings, Any]:
    """Return the settings and the training arguments of a command line, by default that of this process.

    Raises:
        ConfigError: If the job file cannot be read, or a key, a flag or a value is invalid.
    """
    parser = JobParser(program, training)
    hide_library_bars_in_pipes()
    if not sys.stderr.isatty():
        parser.set_defaults(disable_tqdm=True)  # The Trainer still prints its logs.
    flags = parser.flags_with_job(list(sys.argv[1:] if arguments is None else arguments))
    try:
        with parser.job_file.naming():
            parsed: Any = parser.parse_args_into_dataclasses(flags)
    except ConfigError:
        raise
    except (OSError, TypeError, ValueError) as error:  # from the libraries' dataclasses, which also read files
        raise ConfigError(parser.job_file.explain(error)) from None
    parsed[0].job_file = parser.job_file
    if "decent_opt" in parser.job_file.options:
        parsed[1].decent_opt_file = parser.job_file.path
    checkpoint = parsed[1].resume_from_checkpoint  # The plain Trainer would look for a folder named "true".
    switches = dict.fromkeys(["true", "yes", "on"], True) | dict.fromkeys(["false", "no", "off", ""])
    parsed[1].resume_from_checkpoint = switches.get(str(checkpoint).lower(), checkpoint)
    return parsed[0], parsed[1]


def _check_only_one(names: list[str]) -> None:
    if len(names) > 1:
        raise ConfigError(f"Only one of --{names[0]} and --{names[1]} may be set, got both.")


def _choice(choices: Iterable[Any], convert: Any, word: str) -> Any:
    """Return the choice that a word spells in any letter case, or else the converted word."""
    return next((choice for choice in choices if str(choice).lower() == word.strip().lower()), None) or convert(word)


def _lowercase(name: str) -> str:
    return name if "/" in name else name.lower()  # A kernel on the Hub has a case-sensitive name.


def _unquoted(value: Any) -> Any:
    """Return the number or the switch that a string spells, or else the value."""
    if not isinstance(value, str):
        return value
    for number in (int, float):
        with suppress(ValueError):
            return number(value)
    return {"true": True, "yes": True, "false": False, "no": False}.get(value.strip().lower(), value)


def _with_switches(value: Any) -> Any:
    """Remove the quotes around true and false in nested mappings. Their libraries would take any text for true."""
    if isinstance(value, dict):
        return {name: _with_switches(inner) for name, inner in value.items()}
    return {"true": True, "false": False}.get(value.lower(), value) if isinstance(value, str) else value


def _as_flag(action: Action, types: set[Any], value: Any) -> list[str]:
    """Return the words that set an option to a value, or none if no flag can."""
    flag = action.option_strings[0]
    # YAML reads the words off and no as False.
    if value is False and action.dest == "decent_opt":
        return [flag, "off"]
    if value is False and "no" in (action.choices or ()):
        return [flag, "no"]
    if _is_word(value):
        return [f"{flag}={value}"]
    if action.nargs == "+" and isinstance(value, list) and value and all(map(_is_word, value)):
        return [flag, *map(str, value)]
    if action.dest in ("model", "model_name_or_path", "output_dir"):  # A blank one would select the default.
        raise ConfigError(f"{action.dest} must be a name or a path, got {value!r}.")
    if value is None:
        return []
    is_number = types <= {int, float, type(None)}
    if is_number or action.choices or (isinstance(action.default, bool) and isinstance(value, list | dict)):
        return [f"{flag}={value}"]  # It has the wrong type, which the parser reports.
    return []


def _is_word(value: Any) -> bool:
    return isinstance(value, str | int | float) and not isinstance(value, bool)


def _evaluates(job: dict[str, Any], given: Namespace) -> bool:
    """Return whether the flags or the job file ask for evaluation."""
    strategy = given.eval_strategy or job.get("eval_strategy") or job.get("evaluation_strategy") or "no"
    return str(strategy).lower() != "no" or bool(job.get("do_eval") if given.do_eval is None else given.do_eval)


@contextmanager
def _naming(file: str) -> Iterator[None]:
    try:
        yield
    except ConfigError as error:
        raise ConfigError(f"{file}: {error}") from None


def _unknown_dataset_keys(name: str, datasets: Any) -> str:
    if not isinstance(datasets, list) or not all(isinstance(entry, dict) and "path" in entry for entry in datasets):
        return f"{name} must be a list of entries that each have a path, got {datasets!r}"
    known = [item.name for item in fields(DatasetEntry)]
    keys = dict.fromkeys(key for entry in datasets for key in entry)
    return _unknown_keys(keys, known, f"one of {', '.join(known)} in {name}")


def check_keys(keys: Iterable[str], known: list[str], allowed: str) -> None:
    """Raise one `ConfigError` that lists all unknown keys."""
    if problem := _unknown_keys(keys, known, allowed):
        raise ConfigError(f"{problem}.")


def _unknown_keys(keys: Iterable[str], known: list[str], allowed: str) -> str:
    """Return a sentence that lists the unknown keys with their replacements, or "" if there are none."""
    unknown = []
    for key in keys:
        if key not in known:
            similar = get_close_matches(str(key), known, 1, _TYPO_SIMILARITY)
            hint = ADVICE.get(key) or "".join(f"did you mean {name}?" for name in similar)
            unknown.append(f"{key!r} ({hint})" if hint else repr(key))
    return f"every key must be {allowed}, got {', '.join(unknown)}" if unknown else ""
