"""Hooks for MkDocs, so that links to other files of the repository also work on the site.

Each such file becomes a page below repository/. Markdown is rendered, and other files are shown as code.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
FOLDER = "repository"
NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n"
LINK = re.compile(r"```.*?```|`[^`\n]*`|\]\((?!\w+:|#)([^)#\s]+)", re.DOTALL)
"""A link to a file, with its path as the group; or code, which may only look like one."""


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add a page for each file that the manual links to, directly or through other such files."""
    waiting = [DOCS / file.src_uri for file in files.documentation_pages()]
    while waiting:
        for target in _targets(waiting.pop()):
            if target.exists() and files.get_file_from_path(uri := _uri(target)) is None:
                text = _page_for(target)
                files.append(File.generated(config, uri, content=text, inclusion=InclusionLevel.NOT_IN_NAV))
                waiting += [target] if target.suffix == ".md" else []
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Point a page's links to the pages of their targets. Rank the reference lower in the search."""
    uri = Path(page.file.src_uri)
    if uri.is_relative_to("reference"):
        page.meta["search"] = {"boost": 0.4}
    folder = ROOT / uri.parent.relative_to(FOLDER) if uri.is_relative_to(FOLDER) else DOCS / uri.parent

    def to_page(link: re.Match[str]) -> str:
        if link[1] is None:
            return link[0]
        return f"]({os.path.relpath(_uri((folder / link[1]).resolve()), uri.parent)}"

    return LINK.sub(to_page, markdown)


def _targets(page: Path) -> Iterator[Path]:
    return ((page.parent / link).resolve() for link in LINK.findall(page.read_text("utf-8")) if link)


def _uri(file: Path) -> str:
    """Return the path of a file's page or image, relative to docs/."""
    if file.is_relative_to(DOCS) and file.suffix in (".md", ".png", ".svg"):
        return file.relative_to(DOCS).as_posix()
    return f"{FOLDER}/{file.relative_to(ROOT).as_posix().removesuffix('.md')}.md"


def _page_for(file: Path) -> str:
    """Return the Markdown for a file or folder. It is not searched, so that the manual comes first."""
    if file.suffix == ".md":
        return NOT_SEARCHED + file.read_text("utf-8")
    text = "\n".join(sorted(os.listdir(file))) if file.is_dir() else file.read_text("utf-8")
    return f"{NOT_SEARCHED}# `{file.relative_to(ROOT)}`\n\n````{file.suffix[1:]}\n{text.rstrip()}\n````\n"
