"""Options inside a name: an error about a missing one suggests a value that is allowed."""

from __future__ import annotations

import re

import pytest

from decent_opt.config.options import Option, below, read_options, share, whole
from decent_opt.errors import ConfigError


@pytest.mark.parametrize("option", [whole("block", 1024), whole("block", 1), share("part"), below("part", 0.5)])
def test_the_example_for_a_missing_option_can_be_read(option: Option) -> None:
    with pytest.raises(ConfigError) as error:
        read_options("compressor", "top8", "", [option])
    example = re.search(r"; for example, use top8:(\S+)$", str(error.value))
    assert example is not None
    assert option.key in read_options("compressor", "top8", example[1], [option])


def test_custom_option_gets_no_example_value() -> None:
    with pytest.raises(ConfigError) as error:
        read_options("compressor", "mine", "", [Option("kind", {"a": 1}.__getitem__, "a")])
    assert str(error.value) == "compressor mine requires the option kind, which must be a"
