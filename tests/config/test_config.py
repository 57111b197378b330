"""`DecentConfig`: sources, precedence and error messages."""

from __future__ import annotations

import json
import pickle
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from torch import nn
from typer.testing import CliRunner

from decent_opt import CPDSGDM, PDSGDM, ConfigError, DecentConfig, Decentralized, Disagreement, LocalAdamW
from decent_opt.cli.config import app
from decent_opt.config.schema import ALLOWED
from decent_opt.config.sources import VARIABLE
from decent_opt.integrations.ddp import GossipState, decentralize
from decent_opt.testing import RankPool, run_ranks
from decent_opt.topology import make_topology

runner = CliRunner(env={"COLUMNS": "120", "NO_COLOR": "1", "TERM": "dumb"})
pd_config = partial(DecentConfig, algorithm="pd")


@pytest.fixture(autouse=True)
def no_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(VARIABLE, raising=False)


def write(folder: Path, name: str, text: str) -> Path:
    path = folder / name
    path.write_text(text, "utf-8")
    return path


# -- errors: field, value, what is allowed ---------------------------------------------------------------------------

BAD_VALUES: list[tuple[str, Any, str]] = [  # field, value, the value as it is shown
    ("period", 0, "0"),
    ("period", -3, "-3"),
    ("period", True, "True"),
    ("period", 8.5, "8.5"),
    ("period", "1,000", "'1,000'"),
    ("period", None, "None"),
    ("period", [], "[]"),
    ("period", [(5, 4)], "[(5, 4)]"),
    ("period", [(0, 4), (0, 8)], "[(0, 4), (0, 8)]"),
    ("period", [(0, 4), (9, 8), (5, 2)], "[(0, 4), (9, 8), (5, 2)]"),
    ("period", [(0, 0)], "[(0, 0)]"),
    ("period", [(0, True)], "[(0, True)]"),
    ("period", [(False, 4)], "[(False, 4)]"),
    ("period", [(0, 4, 1)], "[(0, 4, 1)]"),
    ("period", [0, 4], "[0, 4]"),
    ("period", {"0": 4}, "{'0': 4}"),
    ("period", 10**5000, "int "),  # The rest depends on the version of Python.
    ("topology", None, "None"),
    ("topology", "", "''"),
    ("topology", 4, "4"),
    ("topology", True, "True"),
    ("topology", {"name": "ring"}, "{'name': 'ring'}"),
    ("topology", [], "[]"),
    ("topology", [[]], "[[]]"),
    ("topology", [0.5, 0.5], "[0.5, 0.5]"),
    ("topology", [[0.5, 0.5], [1.0]], "[[0.5, 0.5], [1.0]]"),
    ("topology", [[True]], "[[True]]"),
    ("topology", [["ring"]], "[['ring']]"),
    ("topology", [[10**400]], "[[1000000"),
    ("topology", [[[[1.0]]]], "[[[[1.0]]]]"),
    ("topology", np.ones(3), "array([1., 1., 1.])"),
    ("topology", torch.ones(()), "tensor(1.)"),
    ("warmup_steps", -1, "-1"),
    ("warmup_steps", 1.5, "1.5"),
    ("warmup_steps", "many", "'many'"),
    ("warmup_steps", None, "None"),
    ("warmup_steps", 10**16, "10000000000000000"),
    ("global_every", 0, "0"),
    ("global_every", False, "False"),
    ("global_every", [4], "[4]"),
    ("outer_momentum", 1.0, "1.0"),
    ("outer_momentum", -0.1, "-0.1"),
    ("outer_momentum", float("nan"), "nan"),
    ("outer_momentum", "0,5", "'0,5'"),
    ("outer_momentum", 10**400, "10000000"),
    ("momentum_sync", "globl", "'globl'"),
    ("momentum_sync", "line\nbreak", r"'line\nbreak'"),
    ("momentum_sync", ["local"], "['local']"),
    ("momentum_sync", "x" * 10_000, "..."),
    ("bucket_mb", 0, "0"),
    ("bucket_mb", float("inf"), "inf"),
    ("bucket_mb", 1e300, "1e+300"),
    ("bucket_mb", True, "True"),
    ("timeout", 0.0, "0.0"),
    ("timeout", "forever", "'forever'"),
    ("timeout", np.float32("inf"), "inf"),
    ("algorithm", "choco", "'choco'"),
    ("algorithm", None, "None"),
    ("lossless", 2, "2"),
    ("micro_batches", 0, "0"),
    ("cache_device", "disk", "'disk'"),
    ("strict_cache", "often", "'often'"),
    ("cached_export", "*.gate", "'*.gate'"),
    ("cache_gb", -1, "-1"),
    ("bits", 8, "8"),
    ("bits", 3.5, "3.5"),
    ("tau", 1.5, "1.5"),
    ("weight_share", 1.5, "1.5"),
    ("estimator", "mean", "'mean'"),
    ("compressor", 4, "4"),
    ("compressor", " ", "' '"),
    ("order", "stale", "'stale'"),
    ("gamma", 0.0, "0.0"),
    ("gamma", 1.5, "1.5"),
    ("gamma", True, "True"),
    ("gamma", "best", "'best'"),
    ("gamma", float("nan"), "nan"),
    ("gamma", "1.5", "'1.5'"),
    ("seed", 1e18, "1e+18"),
    ("buffers", "none", "'none'"),
    ("dense", [1], "[1]"),
    ("seed", 0.5, "0.5"),
    ("seed", 2**63, "9223372036854775808"),
    ("buffers", "mean", "'mean'"),
    ("buffers", {"*.codes": "mean"}, "{'*.codes': 'mean'}"),
    ("overlap_steps", -1, "-1"),
    ("overlap_steps", 1.5, "1.5"),
    ("averaged_moment", 0.5, "0.5"),
    ("scale_steps", 1.5, "1.5"),
    ("parts", 0, "0"),
    ("message_path", "gpu", "'gpu'"),
    ("parts", "yes", "'yes'"),
    ("message_dtype", "int8", "'int8'"),
    ("message_dtype", torch.bfloat16, "torch.bfloat16"),
    ("on_nonfinite", "ignore", "'ignore'"),
    ("on_nonfinite", True, "True"),
    ("on_peer_loss", "ignore", "'ignore'"),
    ("host_size", 0, "0"),
    ("host_size", "0", "'0'"),
    ("shard_group_size", 0, "0"),
    ("shard_group_size", True, "True"),
    ("shard_group_size", "on", "'on'"),
    ("report", "flase", "'flase'"),
    ("sync_init", np.int64(-1), "-1"),
    ("exact_checkpoints", "", "''"),
    ("recovery", "null", "'null'"),
    ("shard_state", [True], "[True]"),
]


def sentence_of(make: Callable[[], object]) -> str:
    with pytest.raises(ConfigError) as error:
        make()
    assert type(error.value) is ConfigError
    message = str(error.value)
    assert "\n" not in message and len(message) < 600
    assert ". " not in message and not message.endswith((".", " ", ";")), "one sentence, without a full stop"
    return message


@pytest.mark.parametrize(("field", "value", "shown"), BAD_VALUES, ids=[f"{f}-{s[:30]}" for f, _, s in BAD_VALUES])
def test_invalid_value_error_names_field_and_range(field: str, value: Any, shown: str) -> None:
    for make in (
        lambda: DecentConfig(**{field: value}),
        lambda: DecentConfig.load({field: value}),
        lambda: PDSGDM(nn.Linear(2, 1).parameters(), config={field: value}),
        lambda: Decentralized(torch.optim.SGD(nn.Linear(2, 1).parameters()), **{field: value}),
    ):
        message = sentence_of(make)
        assert message.startswith(f"{field} must be {ALLOWED[field]}, got ")
        assert shown in message.partition(", got ")[2]


def test_validation_table_covers_every_field() -> None:
    assert ALLOWED.keys() == DecentConfig.model_fields.keys()
    assert {field for field, _, _ in BAD_VALUES} == ALLOWED.keys()


@pytest.mark.parametrize(
    ("algorithm", "option", "start"),
    [
        ("pd", {"compressor": "topk"}, 'algorithm must be "cpd" or "onebit" with compressor'),
        ("pd", {"gamma": 0.4}, 'gamma must be unset with algorithm="pd" and no overlap_steps'),
        ("pd", {"parts": None}, 'parts must be an integer with algorithm="pd"'),
        ("cpd", {"overlap_steps": 2}, 'algorithm must be "pd" with overlap_steps'),
        ("cpd", {"message_dtype": "bfloat16"}, 'algorithm must be "pd" with message_dtype'),
        ("cpd", {"momentum_sync": "average"}, 'algorithm must be "pd" with momentum_sync'),
    ],
)
def test_option_of_other_algorithm_is_rejected(algorithm: str, option: dict[str, Any], start: str) -> None:
    assert sentence_of(lambda: DecentConfig(algorithm=algorithm, **option)).startswith(start)


COMPRESSED: list[tuple[dict[str, Any], str]] = [
    ({"compressor": "sing"}, "compressor must be one of argmax, identity, "),
    ({"compressor": "sign:chunk=0"}, "compressor option chunk of sign must be an integer >= 1, got '0'"),
    (
        {"topology": "one-peer-exponential"},
        'topology must have one symmetric mixing matrix for all rounds with algorithm="cpd"',
    ),
    ({"topology": "exponential"}, 'topology must have one symmetric mixing matrix for all rounds with algorithm="cpd"'),
    ({"dense": ["*.bias"]}, "dense must match a parameter name, such as '0 of group 0', got '*.bias'"),
]


def compressed(rank: int, options: dict[str, Any]) -> str:
    try:
        CPDSGDM(nn.Linear(2, 1).parameters(), **options)
    except ConfigError as error:
        return str(error)
    return ""


@pytest.mark.parametrize(("options", "sentence"), COMPRESSED, ids=str)
def test_unsupported_cpd_options_raise_on_all_ranks(options: dict[str, Any], sentence: str) -> None:
    for message in run_ranks(compressed, 4, "loopback", (options,), timeout=30):
        assert sentence in message


UNKNOWN: list[tuple[dict[Any, Any], str, str]] = [  # options, start and end of the sentence
    ({"perid": 4}, "unknown option perid (did you mean period?); ", "got perid = 4"),
    ({"topolgy": "ring"}, "unknown option topolgy (did you mean topology?); ", "got topolgy = 'ring'"),
    ({"lr": 0.1}, "unknown option lr; ", "got lr = 0.1"),
    ({"self": 1}, "unknown option self; ", "got self = 1"),
    ({"two words\n": 1}, r"unknown option 'two words\n'; ", r"got 'two words\n' = 1"),
    ({1: 2}, "unknown option 1; ", "got 1 = 2"),
    ({None: 2}, "unknown option None; ", "got None = 2"),
    ({"": 2}, "unknown option ''; ", "got '' = 2"),
]


@pytest.mark.parametrize(("options", "start", "end"), UNKNOWN)
def test_unknown_option_error_lists_choices(options: dict[Any, Any], start: str, end: str) -> None:
    message = sentence_of(lambda: DecentConfig.load(options))
    assert message.startswith(f"{start}it must be one of period, topology, ") and message.endswith(end)


FILES: list[tuple[str, str | bytes | None, str]] = [  # name, content, end of the sentence; None: no such file
    ("gone.json", None, "config must be a readable file, got {path}: No such file or directory"),
    ("gone.yaml", None, "config must be a readable file, got {path}: No such file or directory"),
    ("run.toml", "period = 4", "config must be a .json, .yaml or .yml file, got {path}"),
    ("run", "period: 4", "config must be a .json, .yaml or .yml file, got {path}"),
    ("a.json", "", "config must not be empty, got {name}; write {{}} in it to use the defaults"),
    ("a.yaml", " \n", "config must not be empty, got {name}; write {{}} in it to use the defaults"),
    ("a.json", "{} /* open", "config must be valid JSON, got {name}: a comment or string is not closed"),
    ("a.json", '{"bits": 2', "config must be valid JSON, got {name}: "),
    ("a.json", '{"timeout": 1e400}', "a number is too long"),
    # hjson reads an unquoted value up to the end of its line.
    ("a.json", '{"lossless": tru,\n"bits": 3}', "lossless must be true or false, got 'tru,' (in {name})"),
    ("a.json", '{"bits": 3 "report": false\n}', """got '3 "report": false' (in {name})"""),
    ("a.json", '{"algorithm": cpd, "period": 4\n}', """got 'cpd, "period": 4' (in {name})"""),
    ("a.json", '{"buffers": {"a": "local", "a": "average"}}', "only once, got 'a' 2 times in {name}"),
    ("a.yaml", "buffers: {a: local, a: average}", "only once, got 'a' 2 times in {name}"),
    (
        "a.json",
        '{"period": 4,,}',
        "config must be valid JSON, got {name}: found ',' where a key name was expected",
    ),
    ("a.json", "[" * 100_000, "config must be valid JSON, got {name}: a number is too long or the nesting is too deep"),
    ("a.json", '{"period": 1' + "0" * 5000 + "}", "a number is too long or the nesting is too deep"),
    ("a.json", "[1, 2]", "config must contain a mapping of options at the top level, got [1, 2] in {name}"),
    ("a.json", "{}\n# café".encode("cp1252"), "UTF-8 text file, got {path}: 'utf-8' codec can't decode byte 0xe9"),
    ("a.yaml", b"period: 4\n\0", "config must be valid YAML, got {name}: it contains a character that"),
    ("a.json", '{"timeout": 5, "timeout": 9}', "must set each option only once, got 'timeout' 2 times in {name}"),
    (
        "a.yaml",
        "order: fresh\nseed: 1\n'order': paper",
        "must set each option only once, got 'order' 2 times in {name}",
    ),
    ("a.json", '{"period": 0}', "got 0 (in {name})"),
    ("a.json", '{"perid": 3}', "got perid = 3 (in {name})"),
    ("a.yaml", "~", "config must contain a mapping of options at the top level, got null in {name}"),
    ("a.yaml", "sync_init: null", "sync_init must be true or false, got null (in {name})"),
    ("a.json", '{"seed": false}', "got false (in {name})"),
    ("a.yml", "gamma: [None, ~, yes]", "gamma must be null, a number > 0 and <= 1, "),
    ("a.yml", "gamma: [None, ~, yes]", "got ['None', null, true] (in {name})"),  # what is text stays text
    ("a.yaml", "period: [0, 4", "config must be valid YAML, got {name}: expected ',' or ']', but got"),
    ("a.yaml", "a: b: c", "mapping values are not allowed here in line 1, column 5"),
    ("a.yaml", "\x07", "config must be valid YAML, got {name}: it contains a character that YAML does not allow"),
    ("a.yaml", "period: 2020-99-99", "a number or date is invalid or the nesting is too deep"),
    ("a.yaml", "? [1]\n: 2", "found unhashable key in line 1, column 3"),
    ("a.yaml", "period: !!python/name:os.system x", "could not determine a constructor for the tag"),
    ("a.yaml", "just text", "got 'just text' in {name}"),
    ("a.yml", "topology: &a [*a]", "got [[[[[...]]]]] (in {name})"),
    ("a.yml", "1: 2", "got 1 = 2 (in {name})"),
    ("a.json", '{"bits": "8"}', "bits must be 2, 3 or 4, got '8' (in {name})"),
    ("a.yaml", "BITS: 3", "unknown option BITS (did you mean bits?)"),
    ("a.yaml", "#\xa0\nbits:\xa03\ntimeout: 9", "; replace the no-break space (U+00A0) in line 2, column 6"),
    ("a.yaml", "bits:\xa03", "; replace the no-break space (U+00A0) in line 1, column 6"),
    ("a.json", "{\u201cbits\u201d: 3}", "unknown option '\u201cbits\u201d' (did you mean bits?)"),
    ("a.yaml", "bits:3\ntimeout: 9", "; put a colon and a space after bits in line 1"),
    ("a.yaml", "timeout: 9\nbits = 3", "; put a colon and a space after bits in line 2"),
]


@pytest.mark.parametrize(("name", "content", "end"), FILES)
def test_a_file_that_cannot_be_read_is_named(
    name: str, content: str | bytes | None, end: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / name
    if content is not None:
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
    monkeypatch.chdir(tmp_path)  # short names in the sentences
    for source in (name, Path(name)):
        message = sentence_of(lambda source=source: DecentConfig.load(source))  # type: ignore[misc]
        assert end.format(name=name, path=repr(name)) in message


def test_a_folder_a_null_byte_and_other_sources(tmp_path: Path) -> None:
    (tmp_path / "folder.json").mkdir()
    assert "Is a directory" in sentence_of(lambda: DecentConfig.load(tmp_path / "folder.json"))
    assert sentence_of(lambda: DecentConfig.load("a\0.json")).startswith("config must be ")
    for source in (3, ["period"], b"a.json", "", True, object):
        message = sentence_of(lambda source=source: DecentConfig.load(source))  # type: ignore[arg-type, misc]
        assert message.startswith("config must be the path of a JSON or YAML file, JSON text that starts with {, ")


def test_an_environment_variable_that_is_wrong_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    for value, start, end in [
        (
            "gone.json",
            f"{VARIABLE} must be a readable file, got 'gone.json': ",
            "No such file or directory",
        ),
        ("{", f"{VARIABLE} must be valid JSON, got JSON text: ", "in line 1, column 2"),
        ('{"period": 0}', "period must be ", f"got 0 (in {VARIABLE})"),
        ("ring", f"{VARIABLE} must be a .json, .yaml or .yml file, got 'ring'", ""),
    ]:
        monkeypatch.setenv(VARIABLE, value)
        message = sentence_of(DecentConfig.load)
        assert message.startswith(start) and message.endswith(end)


@pytest.mark.parametrize(
    ("topology", "shown"),
    [
        ("rng", "rng"),
        ([[0.5, 0.5], [0.5, 0.5]], "2 workers"),
        ([[0.9]], "0.9"),
        ([[float("nan")]], "nan"),
        ([[[1.0]], [[0.5]]], "0.5"),
    ],
)
def test_topology_is_validated_once_world_size_is_known(topology: Any, shown: str) -> None:
    message = sentence_of(lambda: PDSGDM(nn.Linear(2, 1).parameters(), config={"topology": topology}))
    assert message.startswith("topology ") and shown in message


def test_an_adam_without_a_warmup_in_any_source() -> None:
    for options in ({}, {"config": {"period": 4}}, {"config": {"warmup_steps": 5}, "warmup_steps": 0}):
        message = sentence_of(lambda options=options: LocalAdamW(nn.Linear(2, 1).parameters(), **options))  # type: ignore[misc]
        assert message.startswith(
            "warmup_steps must be positive because the second moment is learned in the warm-up, got 0; set it "
        )


# -- nothing but ConfigError, whatever comes ------------------------------------------------------------------------

scalars = (
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8) | st.sampled_from(["ring", "local"])
)
values = st.recursive(
    scalars, lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=4), inner, max_size=3),
    max_leaves=8,
) | st.lists(st.tuples(st.integers(0, 9), st.integers(0, 9)), max_size=3)  # fmt: skip
keys = st.sampled_from(sorted(DecentConfig.model_fields)) | st.text(max_size=12) | st.integers() | st.none()


@pytest.mark.long
@settings(deadline=None)
@given(st.dictionaries(keys, values, max_size=5))
def test_any_mapping_parses_or_raises_config_error(options: dict[Any, Any]) -> None:
    parameters = [nn.Parameter(torch.zeros(2))]
    try:
        config = DecentConfig.load(options)
    except ConfigError as error:
        refused: str | None = str(error)
    else:
        refused = None
    if refused is not None:
        assert "\n" not in refused and " must " in refused
        with pytest.raises(ConfigError):
            PDSGDM(parameters, config=options)
        return
    assert DecentConfig.load(config.to_dict()) == config
    try:
        PDSGDM(parameters, config=options).step()
    except ConfigError as error:
        refused = str(error)
    # The only field that depends on the number of workers.
    assert refused is None or refused.startswith("topology ")


contents = (
    st.binary(max_size=40)
    | st.text(max_size=40).map(str.encode)
    | st.dictionaries(st.sampled_from(sorted(DecentConfig.model_fields)), scalars, max_size=3)
    .map(lambda options: json.dumps(options).encode())
)  # fmt: skip


@settings(
    max_examples=2 * settings.default.max_examples,
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(suffix=st.sampled_from([".json", ".yaml"]), content=contents)
def test_any_file_parses_or_raises_config_error(suffix: str, content: bytes, tmp_path: Path) -> None:
    path = tmp_path / f"any{suffix}"
    path.write_bytes(content)
    message = ""
    try:
        DecentConfig.load(path)
    except ConfigError as error:
        message = str(error)
    assert "\n" not in message


# -- where values come from -------------------------------------------------------------------------------------------


def test_keyword_before_source_before_environment_before_default(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = write(tmp_path, "run.yaml", "bits: 3\nwarmup_steps: 5\n")
    assert DecentConfig.load() == DecentConfig() and DecentConfig().bits == 4
    monkeypatch.setenv(VARIABLE, '{"bits": 2, "bucket_mb": 1}')
    assert (DecentConfig.load().bits, DecentConfig.load().bucket_mb) == (2, 1.0)
    assert DecentConfig.load(bits=3) == DecentConfig(bits=3, bucket_mb=1)
    # `load` reads one source. The entry points merge it with the variable; see test_precedence.py.
    assert DecentConfig.load(path) == DecentConfig(bits=3, warmup_steps=5)
    assert DecentConfig.load({}) == DecentConfig.load(DecentConfig()) == DecentConfig()
    assert DecentConfig.load(path, bits=2, global_every=None) == DecentConfig(bits=2, warmup_steps=5)
    monkeypatch.setenv(VARIABLE, str(path))
    assert DecentConfig.load() == DecentConfig.load(str(path)) == DecentConfig(bits=3, warmup_steps=5)
    monkeypatch.setenv(VARIABLE, "")
    assert DecentConfig.load() == DecentConfig()


def test_all_sources_give_same_config(tmp_path: Path) -> None:
    W = [[0.5, 0.5], [0.5, 0.5]]
    wanted = DecentConfig(algorithm="pd", period=[(0, 4), (100, 8)], topology=W, timeout=5.0, sync_init=False)
    as_dict = {
        "period": [[0, 4], [100, 8]], "topology": W, "algorithm": "pd", "timeout": 5.0, "sync_init": False,
    }  # fmt: skip
    assert wanted.to_dict() == as_dict
    text = json.dumps(as_dict)
    yaml = "period: [[0, 4], [100, 8]]\ntopology:\n- [0.5, 0.5]\n- [0.5, 0.5]\nalgorithm: pd\ntimeout: 5\nsync_init: no"
    sources = [as_dict, wanted, text, f"  {text}", write(tmp_path, "a.json", text), write(tmp_path, "a.yml", yaml)]
    for source in [*sources, str(tmp_path / "a.json")]:
        config = DecentConfig.load(source)
        assert config == wanted and config.model_fields_set == wanted.model_fields_set
    assert pickle.loads(pickle.dumps(wanted)) == wanted


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be", "utf-16-le", "utf-32", "utf-32-le"])
def test_a_file_may_be_in_any_unicode_encoding(encoding: str, tmp_path: Path) -> None:
    for name, text in [("a.json", '{"bits":3}'), ("b.yaml", "# čtyři kroky\r\nbits: 3\r\n")]:
        (tmp_path / name).write_bytes(text.encode(encoding))
        assert DecentConfig.load(tmp_path / name) == DecentConfig(bits=3)


def test_yaml_has_numbers_as_json_has_them(tmp_path: Path) -> None:
    for text in ("4e1", "4.e1", "+.4e2", "400E-1", "40", "'4e1'", "040"):
        assert DecentConfig.load(write(tmp_path, "a.yaml", f"timeout: {text}")).timeout == 40
    with pytest.raises(ConfigError, match=r"timeout must be .* got '1:30'"):  # Minutes or hours?
        DecentConfig.load(write(tmp_path, "a.yaml", "timeout: 1:30"))


@pytest.mark.parametrize("text", ["# period: 3\n\n  # later\n", "---\n", "{}"])
def test_a_yaml_file_may_set_no_options(text: str, tmp_path: Path) -> None:
    assert DecentConfig.load(write(tmp_path, "a.yaml", text)) == DecentConfig()


def test_name_patterns_in_yaml_stay_text(tmp_path: Path) -> None:
    text = "algorithm: cpd\ndense: [1.10, 1.000, 007, 12e3, no]\nbuffers: {0.10: local}"
    config = DecentConfig.load(write(tmp_path, "a.yaml", text))
    assert (config.dense, config.buffers) == (["1.10", "1.000", "007", "12e3", "no"], {"0.10": "local"})


def test_a_yaml_merge_is_no_repetition(tmp_path: Path) -> None:
    merged = DecentConfig.load(write(tmp_path, "a.yaml", "<<: {bits: 3, timeout: 9}\nbits: 2"))
    assert merged.to_dict() == {"bits": 2, "timeout": 9.0}


def test_file_past_limit_is_rejected_before_reading(tmp_path: Path) -> None:
    with (tmp_path / "a.json").open("wb") as file:
        file.truncate(2**40)  # takes no room on the disk
    assert "must be a file of at most 64 MB, got " in sentence_of(lambda: DecentConfig.load(tmp_path / "a.json"))


def test_numbers_of_numpy_and_matrices_of_any_library() -> None:
    config = pd_config(period=np.int64(4), outer_momentum=np.float32(0.5), sync_init=np.bool_(False), timeout=3)
    assert config == pd_config(period=4, outer_momentum=0.5, sync_init=False, timeout=3.0)
    assert type(config.period) is int and type(config.timeout) is float
    assert pd_config(period=[[np.int32(0), np.int32(2)]]).period == [(0, 2)]
    W = np.full((3, 3), 1 / 3)
    for matrix in (W, torch.tensor(W), W.tolist(), tuple(W), [list(row) for row in W]):
        config = pd_config(topology=matrix)
        assert config.topology == W.tolist() and config == pd_config(**config.to_dict())
    assert pd_config(topology=[W, torch.tensor(W)]).topology == [W.tolist()] * 2
    assert pd_config(topology=[W, "ring"]).topology == [W.tolist(), "ring"]


def test_objects_pass_and_a_topology_is_saved_as_its_matrices() -> None:
    graph = nx.cycle_graph(4)
    assert pd_config(topology=graph).topology is graph and pd_config(topology=[graph]).topology == [graph]
    topology = make_topology("one-peer-exponential", 4)
    config = pd_config(topology=topology)
    assert config.topology is topology
    saved = pd_config(**json.loads(json.dumps(config.to_dict())))
    again = make_topology(saved.topology, 4)
    assert all((again.matrix(r) == topology.matrix(r)).all() for r in range(4))
    assert pd_config(**saved.to_dict()) == saved


def test_a_config_cannot_be_changed() -> None:
    with pytest.raises(ValueError, match="frozen"):
        DecentConfig().period = 3  # type: ignore[misc]


def test_the_schema_has_every_field_and_says_what_it_is() -> None:
    schema = DecentConfig.json_schema()
    assert schema["properties"].keys() == DecentConfig.model_fields.keys()
    assert schema["additionalProperties"] is False and "required" not in schema
    assert all(len(p["description"]) > 20 and "default" in p for p in schema["properties"].values())
    assert "\n" not in schema["description"]
    assert schema["properties"]["period"]["anyOf"][0]["minimum"] == 1
    assert schema["properties"]["topology"]["anyOf"][0] == {"type": "string", "minLength": 1}
    assert schema["properties"]["compressor"]["minLength"] == 1
    json.dumps(schema, allow_nan=False)


# -- every entry point ------------------------------------------------------------------------------------------------


def entry_points(config: Any, **options: Any) -> dict[str, DecentConfig]:
    """The configuration that each of them ends up with."""

    def linear() -> nn.Linear:
        return nn.Linear(3, 2)

    def sgd(model: nn.Module) -> torch.optim.SGD:
        return torch.optim.SGD(model.parameters(), lr=0.1)

    model = linear()
    return {
        "Decentralized": Decentralized(sgd(linear()), config=config, **options).rounds.config,
        "PDSGDM": PDSGDM(linear().parameters(), config=config, **options).rounds.config,
        "LocalAdamW": LocalAdamW(linear().parameters(), config=config, **options).rounds.config,
        "decentralize": decentralize(model, sgd(model), config=config, **options).rounds.config,
        "GossipState": GossipState(sgd(model), config=config, **options).rounds.config,
    }


def check_entry_points(rank: int, config: Any, workers: int) -> list[int]:
    found = entry_points(config, bucket_mb=2)
    wanted = CONFIG | {"bucket_mb": 2.0}
    for name, resolved in found.items():
        momentum = 0.5 if name == "LocalAdamW" else 0.0  # its own default, which the config does not mention
        assert resolved == DecentConfig(outer_momentum=momentum, **wanted), name
    model = nn.Linear(3, 2)
    optimizer = PDSGDM(model.parameters(), config=config)
    for _ in range(8):
        model(torch.ones(1, 3)).sum().backward()
        optimizer.step()
    assert optimizer.param_groups[0]["period"] == 3
    return [record.step for record in optimizer.monitor.records if record.kind == "gossip"]


CONFIG = {"algorithm": "pd", "period": 3, "topology": "complete", "warmup_steps": 2}


@pytest.mark.parametrize("kind", ["dict", "file", "object"])
def test_every_entry_point_takes_a_config(kind: str, tmp_path: Path) -> None:
    sources = {"dict": CONFIG, "object": DecentConfig(**CONFIG)}
    source = sources.get(kind, write(tmp_path, "a.yaml", json.dumps(CONFIG)))
    assert check_entry_points(0, source, 1) == []
    assert run_ranks(check_entry_points, 2, "loopback", (source, 2)) == [[3, 6]] * 2


def test_every_entry_point_reads_the_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(VARIABLE, str(write(tmp_path, "a.json", json.dumps(CONFIG))))
    assert check_entry_points(0, None, 1) == []
    assert run_ranks(check_entry_points, 2, "loopback", (None, 2)) == [[3, 6]] * 2
    monkeypatch.setenv(VARIABLE, '{"period": 5}')
    assert all(c.period == 3 for c in entry_points(CONFIG).values()), "an explicit config overrides it"


def test_argument_overrides_config_overrides_class_default() -> None:
    def momentum(**options: Any) -> float:
        optimizer = LocalAdamW(nn.Linear(2, 1).parameters(), **{"warmup_steps": 1, **options})
        assert optimizer.param_groups[0]["outer_momentum"] == optimizer.rounds.config.outer_momentum
        return optimizer.rounds.config.outer_momentum

    assert momentum() == momentum(config={"period": 3}) == momentum(config=DecentConfig(timeout=3)) == 0.5
    assert momentum(config={"outer_momentum": 0.0}) == momentum(config=DecentConfig(outer_momentum=0.0)) == 0.0
    assert momentum(config={"outer_momentum": 0.2}, outer_momentum=0.7) == 0.7
    optimizer = PDSGDM(nn.Linear(2, 1).parameters(), config={"period": 3, "topology": "star"}, topology="ring")
    assert (optimizer.rounds.config.period, optimizer.rounds.config.topology) == (3, "ring")


def test_optimizer_that_is_decentralized_already_takes_no_config() -> None:
    model = nn.Linear(2, 1)
    with pytest.raises(ConfigError, match=r"optimizer's constructor .*, got \['config', 'period'\]"):
        decentralize(model, PDSGDM(model.parameters()), config={}, period=3)


def test_a_copy_keeps_its_configuration_when_file_and_variable_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = write(tmp_path, "a.json", '{"period": 3}')
    monkeypatch.setenv(VARIABLE, '{"period": 4}')
    optimizers = [PDSGDM(nn.Linear(2, 1).parameters(), config=path), PDSGDM(nn.Linear(2, 1).parameters())]
    saved = pickle.dumps(optimizers)
    path.unlink()
    monkeypatch.delenv(VARIABLE)
    assert [optimizer.rounds.config.period for optimizer in pickle.loads(saved)] == [3, 4]


def refused_on_one_rank(rank: int, folder: str) -> tuple[str, str]:
    config = Path(folder) / f"{rank}.json"
    with pytest.raises(ConfigError) as error:
        PDSGDM(nn.Linear(2, 1).parameters(), config=config)
    return type(error.value).__name__, str(error.value)


def test_a_file_that_one_rank_cannot_use_stops_all_of_them(ranks: RankPool, tmp_path: Path) -> None:
    write(tmp_path, "0.json", '{"timeout": 50}')
    for run in (lambda: run_ranks(refused_on_one_rank, 2, "loopback", (str(tmp_path),)),
                lambda: ranks.run(refused_on_one_rank, 2, (str(tmp_path),))):  # fmt: skip
        (kind, message), (own_kind, own_message) = run()
        assert kind == Disagreement.__name__ and own_kind == ConfigError.__name__
        assert message == f"rank 1 rejected its configuration: ConfigError: {own_message}"
        assert "1.json" in own_message and "No such file" in own_message
    write(tmp_path, "1.json", '{"timeout": 50, "period": 2}')
    (_, message), _ = ranks.run(refused_on_one_rank, 2, (str(tmp_path),))
    assert message == "period must be the same on all ranks, got 8 on rank 0 and 2 on rank 1"


# -- the command line -------------------------------------------------------------------------------------------------


def test_the_command_prints_the_schema() -> None:
    result = runner.invoke(app, ["schema"])
    assert result.exit_code == 0 and json.loads(result.output) == DecentConfig.json_schema()


def test_the_command_checks_a_file(tmp_path: Path) -> None:
    path = write(tmp_path, "a.yaml", "algorithm: pd\nperiod: 4\ntopology: hypercube\n")
    result = runner.invoke(app, ["check", str(path), "--size", "4"])
    assert result.exit_code == 0, result.output
    assert json.loads(result.stdout) == {"algorithm": "pd", "period": 4, "topology": "hypercube"}
    result = runner.invoke(app, ["check", str(path), "--size", "6"])
    assert result.exit_code == 2 and result.stderr.startswith("decent-opt: topology hypercube must ")
    result = runner.invoke(app, ["check", str(path)])
    assert result.exit_code == 0 and "--size N" in result.stderr and json.loads(result.stdout)["period"] == 4
    write(tmp_path, "a.yaml", "period: 0")
    result = runner.invoke(app, ["check", str(path)])
    assert result.exit_code == 2 and result.stderr.startswith("decent-opt: period must be ")
    assert str(path) in result.stderr and not result.stdout


def test_json_may_have_comments_and_trailing_commas(tmp_path: Path) -> None:
    text = '// "run"\n{"algorithm": "cpd", /* a, */ "dense": ["a//b,]", "#c/*",], # last\n}'
    (tmp_path / "a.json").write_text(text, "utf-8")
    assert list(DecentConfig.load(tmp_path / "a.json").dense) == ["a//b,]", "#c/*"]


def test_json_comments_may_contain_any_character_and_follow_escapes() -> None:
    text = '{"algorithm": "cpd", // 10\xa0Gbit/s\u3000\\"\n"dense": ["a\\\\", "b\\"#"] /* \u2028 */}'
    assert list(DecentConfig.load(text).dense) == ["a\\", 'b"#']
