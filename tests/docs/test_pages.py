"""The pages' links lead somewhere, and the manual stays short. A word is what `wc -w` counts, code included."""

import re
from functools import cache
from pathlib import Path

from tests.docs.blocks import MANUAL, REFERENCES, ROOT
from tests.helpers.sources import PACKAGE, sources

PAGES = {*MANUAL, *REFERENCES, *ROOT.glob("*.md"), *ROOT.glob("benchmarks/**/*.md"), ROOT / "tests/README.md"}
FIRST_RUN = [ROOT / "docs" / name for name in ("quickstart.md", "two-hosts.md", "fine-tune.md")]


def prose(page: Path) -> str:
    return re.sub(r"^```.*?^```$", "", page.read_text("utf-8"), flags=re.DOTALL | re.MULTILINE)


@cache
def anchors(page: Path) -> set[str]:
    headings = re.findall(r"^#+ (.+)$", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def words(pages: list[Path]) -> int:
    return sum(len(page.read_text("utf-8").split()) for page in pages)


def test_links_lead_to_existing_files_and_headings() -> None:
    broken = []
    for page in sorted(PAGES):
        for link in re.findall(r"\]\(([^):\s]+)\)", prose(page)):
            path, _, anchor = link.partition("#")
            target = (page.parent / path).resolve() if path else page
            if not target.exists() or (anchor and anchor not in anchors(target)):
                broken.append(f"{page.relative_to(ROOT)}: {link}")
    assert broken == []


def test_pages_that_the_source_names_exist() -> None:
    named = {page for path in sources().values() for page in re.findall(r"\w+/[\w/-]+\.md\b", path.read_text("utf-8"))}
    assert named
    assert [page for page in named if not (ROOT / page).exists()] == []


def test_package_paths_that_the_source_names_exist() -> None:
    folders = "|".join(path.parent.name for path in PACKAGE.glob("*/__init__.py"))
    broken = [
        f"{module}: {named}"
        for module, path in sources().items()
        for named in re.findall(rf"`((?:{folders})/[\w/]*(?:\.py)?)`", path.read_text("utf-8"))
        if not (PACKAGE / named).exists()
    ]
    assert broken == []


def test_manual_has_at_most_30000_words() -> None:
    assert words(MANUAL) <= 30_000


def test_first_fine_tuning_run_takes_at_most_1500_words() -> None:
    assert words(FIRST_RUN) <= 1_500
