"""A JSON column for `datasets` that keeps numbers as they are written.

`datasets.Json` uses pandas' approximate parser. It turns a tool call's 0.3 into 0.30000000000000004, and 1e-12 into 0.
"""

import json
import warnings
from dataclasses import dataclass, field
from typing import Any

from datasets import Json
from datasets.features.features import register_feature


@dataclass
class ExactJson(Json):
    """A column of JSON objects that Python's own parser reads and writes."""

    _type: str = field(default="DecentOptExactJson", init=False, repr=False)

    def encode_example(self, example_data: Any) -> str:
        """Return an object as JSON text, unless it is already encoded."""
        return example_data if isinstance(example_data, str) else json.dumps(example_data)

    def decode_example(self, example_data: Any, token_per_repo_id: Any = None) -> Any:
        """Parse the stored text."""
        return json.loads(example_data)


with warnings.catch_warnings():
    warnings.filterwarnings("ignore", "'register_feature' is experimental")
    register_feature(ExactJson, ExactJson._type)
