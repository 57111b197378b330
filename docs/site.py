"""MkDocs hooks that build the site of `make docs` from the repository's pages and an API reference.

Every page keeps its path in the repository, so relative links work in both places. The reference has a page for each
public module, which documents the names in its `__all__`. docs/support.md lists these modules.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import griffe
from mkdocs.structure.files import File, Files

ROOT = Path(__file__).resolve().parent.parent
PAGES = (
    "*.md",
    "docs/*.md",
    "benchmarks/**/*.md",
    "decent_opt/**/README.md",
    "integrations/README.md",
    "recipes/**/README.md",
    "tests/README.md",
)
WITHOUT_MEMBERS = "{members: false, show_root_heading: false, show_root_toc_entry: false}"
LOCAL_LINK = re.compile(r"\]\(([^)#:\s]+)[^):\s]*\)")


def modules(module: griffe.Module) -> Iterator[griffe.Module]:
    """Yield a module and all of its submodules, recursively."""
    yield module
    for _, inner in sorted(module.modules.items()):
        if not inner.is_alias:
            yield from modules(inner)


@cache
def reference() -> dict[str, str]:
    """Return each module's reference page. A name is documented on its first page, and later pages link to it."""
    package = griffe.load("decent_opt", search_paths=[ROOT], resolve_aliases=True)
    pages: dict[str, str] = {}
    entries: dict[str, str] = {}  # maps the path of a definition to the path under which it is documented
    for module in modules(package):
        # `decent-opt --help` is the reference of the command line, and the recipes show how to use their helpers.
        if not module.exports or "._" in module.path or module.path in ("decent_opt.cli", "decent_opt.recipes.api"):
            continue
        parts = [f"::: {module.path}\n    options: {WITHOUT_MEMBERS}"]
        for name in map(str, module.exports):
            try:
                defined = module[name].canonical_path
            except griffe.AliasResolutionError:  # the name belongs to another package
                continue
            path = f"{module.path}.{name}"
            if defined in entries:
                parts.append(f"`{name}`: see [{entries[defined]}][]")
            elif not name.startswith("__"):
                entries[defined] = path
                # These inherit part of their interface from classes that have no entry of their own.
                inherits = name in ("Decentralized", "DecentConfig")
                options = "\n    options: {inherited_members: true}" if inherits else ""
                parts.append(f"::: {path}{options}")
        pages[module.path] = "\n\n".join([f"# {module.path}", *parts])
    return pages


def on_config(config: Any) -> None:
    """Append the reference to the navigation."""
    pages = [{module.partition(".")[2] or module: f"reference/{module}.md"} for module in reference()]
    config.nav.append({"API": [{"Modules": pages}]})


def on_files(files: Files, config: Any) -> None:
    """Add the pages and the files that they link to, under their paths in the repository, and the reference pages."""
    for file in [file for file in files if file.src_dir == config.docs_dir]:
        files.remove(file)
    pages = [page for pattern in PAGES for page in sorted(ROOT.glob(pattern))]
    linked = {(page.parent / link).resolve() for page in pages for link in LOCAL_LINK.findall(page.read_text("utf-8"))}
    for path in [*pages, *sorted(path for path in linked - set(pages) if path.is_file())]:
        files.append(File(str(path.relative_to(ROOT)), str(ROOT), config.site_dir, config.use_directory_urls))
    for module, text in reference().items():
        files.append(File.generated(config, f"reference/{module}.md", content=text))
    # Widen the page and wrap code, because the part of a launch command that matters is often at its end.
    style = ".md-grid { max-width: 84rem } .md-typeset pre > code { white-space: pre-wrap; overflow-wrap: anywhere }"
    style += " .md-typeset td code { word-break: normal }"
    files.append(File.generated(config, "wide.css", content=style))
