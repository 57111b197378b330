"""The complete example at the top of an engine's page, with the line of each method, and the table of methods."""

import os
import re
import shlex
from contextlib import nullcontext
from typing import NamedTuple
from unittest import mock

import torch

from tests.docs.blocks import BLOCKS, ROOT
from tests.helpers.own_layout import launcher
from tests.integrations.hugging_face.environment import section

# The call that a page tells its reader to replace for local steps, its replacement, and the name to import.
_ASKING = {
    "accelerate": ("accelerator.prepare(", "prepare(accelerator, ", "prepare"),
    "deepspeed": ("deepspeed.initialize(", "initialize(", "initialize"),
}
_PAPERS = {"cpd": "CPD-SGDM", "pd": "PD-SGDM", "blocks": "m/n blocks"}


class Example(NamedTuple):
    files: dict[str, str]
    command: list[str]

    @property
    def script(self):
        return self.files[self.command[-1]]

    def with_fixed_period(self):
        """Return the example with a period for `cpd`, whose results otherwise depend on timing."""
        files = dict(self.files)
        for name in files:
            files[name] = re.sub(r'(algorithm="cpd"|CPDSGDMCompression\(model)', r"\1, period=4", files[name])
            files[name] = re.sub(r'(decent_opt"?: )"?cpd"?', r'\1{"algorithm": "cpd", "period": 4}', files[name])
        return Example(files, self.command)

    def write(self, folder):
        for name, text in self.files.items():
            (folder / name).write_text(text, "utf-8")


def examples_of(engine):
    """Return a page's example for each method of its own table, and of the tables in papers.md."""
    introduction = (ROOT / f"docs/{engine}.md").read_text("utf-8").partition("\n## ")[0]
    lines = dict(re.findall(r"^\| \[`(\w+)`\]\S+ \| `(.+)` \|$", introduction, re.MULTILINE))
    for method, heading in _PAPERS.items():
        if row := re.search(rf"^\| \[.+\]\({engine}\.md\) \| `(.+)` \|$", section("papers.md", heading), re.MULTILINE):
            lines[method] = row[1]
    *files, command = (block.text for block in BLOCKS if block.page == f"{engine}.md" and block.text in introduction)
    shown = next(iter(lines.values()))
    assert "".join(files).count(shown) == 1
    examples = {}
    for method, line in lines.items():
        texts = [text.replace(shown, line) for text in files]
        if method in ("cpd", "pd") and engine in _ASKING:
            plain, ours, name = _ASKING[engine]
            assert plain in texts[-1] and f"`{name}` from `decent_opt.integrations.{engine}`" in introduction
            imported = f"from decent_opt.integrations.{engine} import {name}\n"
            texts[-1] = texts[-1].replace(plain, ours).replace("import torch\n", "import torch\n" + imported)
        examples[method] = Example({text.split()[1]: text for text in texts}, shlex.split(command))
    return examples


def outcome_of(rank, script, options=None):
    """Run an example on a pool's rank up to its last step, with the launcher's patches if it has options."""
    names = {}
    with (
        mock.patch.dict(os.environ),
        mock.patch("torch.distributed.init_process_group"),
        nullcontext() if options is None else launcher(**options),
    ):
        exec(script.partition("print(")[0], names)
        return names["loss"].item(), torch.cat([p.detach().flatten() for p in names["model"].parameters()])


def printed_losses(output):
    return sorted(map(float, re.findall(r"loss (\d\.\d{5})", output)))


def support_table():
    """Return the cells of the table of methods, by engine and method."""
    rows = [line.strip("| ").split(" | ") for line in section("support.md", "Methods by engine").splitlines()]
    (_, *methods), *rows = (row for row in rows if len(row) > 1)
    methods = [method.strip("`") for method in methods]
    return {name[1 : name.index("]")]: dict(zip(methods, cells, strict=True)) for name, *cells in rows}
