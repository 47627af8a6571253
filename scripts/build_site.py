# ruff: noqa: INP001, T201  # a command, not a package
"""Build the documentation site, which needs no network to be built or read. `make docs` runs this script.

    python scripts/build_site.py [FOLDER]      default: runs/site; open its index.html

Pages keep their paths from the repository, so their links work in both places. The menu comes from the tables
in docs/index.md. The exit code is 1 if a link is broken.
"""

from __future__ import annotations

import argparse
import json
import logging
import posixpath
import re
import shutil
import tempfile
from pathlib import Path
from typing import Any

import trilith

ROOT = Path(__file__).resolve().parents[1]
INDEX = "docs/index.md"
API = "docs/reference/api.md"
# The API page starts with these names. The others follow alphabetically, with errors and warnings last.
_MAIN_NAMES = ("Model", "Job", "Client", "Loop", "load", "synthetic_clicks")
_LINK = re.compile(r"\]\((?!https?:|#)([^)\s#]+)(#[^)\s]*)?\)")
_FENCE = re.compile(r"^( *)```(\w*)\n(.*?)^ *```", re.MULTILINE | re.DOTALL)
_MENU_ROW = re.compile(r"^\| (?:\*\*(.+?)\*\* )?\| \[(.+?)\]\((.+?)\) \|", re.MULTILINE)
# The public classes and functions that `trilith` does not export, by the module that defines them.
_NEED_EXTRAS = {
    "sklearn": ("Classifier", "Regressor"),
    "river": ("Classifier", "Regressor"),
    "torch.modules": ("Embedding", "EmbeddingBag"),
    "torch.collection": ("EmbeddingBagCollection",),
    "torch.bags": ("Bags",),
    "torch.pooling": ("PooledEmbeddings",),
    "torch.remote.shards": ("connect",),
    "torch.remote.replicas": ("connect_replicas",),
}
_LANGUAGES = {".yaml": "yaml", ".py": "python", ".proto": "protobuf", ".service": "ini"}
# Tables keep short cells whole, and scroll on a phone.
_STYLE = """
.md-typeset table:not([class]) :is(th, td) { padding: 0.5em 0.8em; min-width: 7.5em; }
.md-typeset td code { word-break: normal; }
.md-typeset img { background: white; }
.md-grid { max-width: 76rem; }
"""


def is_tested_command(command: str) -> bool:
    """Return whether the tests run this command wherever a page shows it: it uses an example job and ends by itself."""
    words = command.split()
    return (
        words[:1] == ["trilith"]
        and "examples/" in command
        and "--cluster" not in words
        and words[1] not in ("serve", "stop")
    )


def first_example_end(path: Path, page: str) -> int:
    """Return the offset at which the first example of the README, a tutorial or a guide ends, or 0 for any other page.

    The first example consists of all code blocks before the first `##` heading that follows a code block. The whole README is one example.
    """
    if ROOT / path == ROOT / "README.md":
        return len(page)
    has_example = path.parent.name in ("tutorials", "guides")
    if not has_example or not (first := _FENCE.search(page)):
        return 0
    prose = _FENCE.sub(lambda block: " " * len(block[0]), page)
    heading = prose.find("\n## ", first.end())
    return len(page) if heading < 0 else heading


def with_labels(page: str, tested_until: int = 0) -> str:
    """Label each block of commands as tested or as an example. `tested_until` is the end of the page's first example."""

    def labeled(block: re.Match[str]) -> str:
        indent, language, text = block.groups()
        typed = re.findall(r"^ *\$ (.*)", text, re.MULTILINE)
        if not typed and language not in ("sh", "console"):
            return block[0]
        tested = typed and (block.start() < tested_until or all(map(is_tested_command, typed)))
        label = "run by the tests" if tested else "example"
        return f'{indent}```{language or "console"} title="{label}"\n{text}{indent}```'

    return _FENCE.sub(labeled, page)


def _as_page(path: Path) -> tuple[Path, str]:
    """Return the site path and the Markdown for a link's target, which is a page, a folder or any other file."""
    if path.is_dir():
        if (path / "README.md").exists():
            return _as_page(path / "README.md")
        files = sorted(file.relative_to(path) for file in path.rglob("*") if file.is_file())
        listed = "".join(f"- [{file}]({file})\n" for file in files)
        return path / "README.md", f"# {path.relative_to(ROOT)}\n\n{listed}"
    text = path.read_text("utf-8")
    if path.suffix == ".md":
        return path, with_labels(text, first_example_end(path, text))
    if path.suffix == ".ipynb":
        return path.with_name(f"{path.name}.md"), _notebook_page(text)
    shown = f"````{_LANGUAGES.get(path.suffix, 'text')}\n{text}````\n"
    return path.with_name(f"{path.name}.md"), f"# {path.relative_to(ROOT)}\n\n{shown}"


def _notebook_page(notebook: str) -> str:
    """Return a notebook's cells and their outputs as Markdown."""
    blocks = []
    for cell in json.loads(notebook)["cells"]:
        source = "".join(cell["source"])
        blocks.append(f"```python\n{source}\n```" if cell["cell_type"] == "code" else source)
        for output in cell.get("outputs", ()):
            data = output.get("data") or {"text/plain": output["text"]}
            if picture := "".join(data.get("image/png", "")).strip():
                blocks.append(f'<img alt="The plot" src="data:image/png;base64,{picture}">')
            else:
                blocks.append(f"```text\n{''.join(data['text/plain']).rstrip()}\n```")
    return "\n\n".join(blocks) + "\n"


def stage(folder: Path) -> None:
    """Write a page for every file that can be reached by links from the README."""
    waiting, seen = [ROOT / "README.md"], set()
    while waiting:
        page, text = _as_page(waiting.pop())
        if page in seen:
            continue
        seen.add(page)

        def followed(link: re.Match[str], base: Path = page.parent) -> str:
            target = (base / link[1]).resolve()
            if not target.exists():
                return link[0]  # MkDocs reports the broken link
            if target.suffix in (".png", ".svg"):
                shutil.copy(target, _ensure_parent(folder / target.relative_to(ROOT)))
                return link[0]
            waiting.append(target)
            ending = "/README.md" if target.is_dir() else "" if target.suffix == ".md" else ".md"
            return f"]({link[1].rstrip('/')}{ending}{link[2] or ''})"

        is_file = not page.exists() and page.name != "README.md"
        linked = text if is_file else _LINK.sub(followed, text)
        _ensure_parent(folder / page.relative_to(ROOT)).write_text(linked, "utf-8")
    entries = "".join(
        f"::: {getattr(trilith, name).__module__}.{name}\n    options:\n      heading: trilith.{name}\n\n"
        for name in public_names()
    )
    entries += "".join(
        f"::: trilith.{module}.{name}\n    options:\n      heading: trilith.{module.partition('.')[0]}.{name}\n\n"
        for module, names in _NEED_EXTRAS.items()
        for name in names
    )
    intro = "# Python API\n\nThis page lists the public names of `trilith`. The tutorials on [DataFrames](../tutorials/dataframes.md) and [jobs](../tutorials/python.md) have examples.\n\n"
    (folder / API).write_text(intro + entries, "utf-8")
    (folder / "site.css").write_text(_STYLE, "utf-8")


def public_names() -> list[str]:
    """Return the names that `trilith` exports, in the order of the API page."""
    others = [name for name in trilith.__all__ if name not in _MAIN_NAMES]
    return [*_MAIN_NAMES, *sorted(others, key=lambda name: name.endswith(("Error", "Warning")))]


def _ensure_parent(path: Path) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    return path


def menu() -> list[Any]:
    """Return the site's menu, made from the tables of pages in the manual's index."""
    index = (ROOT / INDEX).read_text("utf-8")
    sections: dict[str, list[dict[str, str]]] = {}
    pages: list[dict[str, str]] = []
    for section, title, path in _MENU_ROW.findall(index):
        if section:
            pages = sections[section] = []
        pages.append({title: posixpath.normpath(f"docs/{path}")})
    sections["Reference"].append({"Python API": API})
    return [
        {"Trilith": "README.md"},
        {"Contents": INDEX},
        *({name: pages} for name, pages in sections.items()),
    ]


def _slug(heading: str, separator: str) -> str:
    """Return the anchor of a heading, as GitHub derives it."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", separator)


def _settings() -> dict[str, Any]:
    def palette(mode: str, scheme: str, icon: str, other: str) -> dict[str, Any]:
        toggle = {"icon": f"material/{icon}", "name": f"Switch to {other} mode"}
        colors = {"primary": "blue grey", "accent": "blue"}
        return {
            "media": f"(prefers-color-scheme: {mode})",
            "scheme": scheme,
            "toggle": toggle,
        } | colors

    api = {
        "docstring_style": "google",
        "docstring_section_style": "list",
        "show_root_heading": True,
        "show_root_full_path": False,
        "show_source": False,
        "show_bases": False,
        "inherited_members": True,
        "separate_signature": True,
        "show_signature_annotations": True,
        "merge_init_into_class": True,
        "members_order": "source",
        "group_by_category": False,
        "line_length": 80,
        "filters": ["!^_"],
    }
    return {
        "site_name": "Trilith",
        "strict": True,
        "use_directory_urls": False,  # so that it opens from the disk
        "nav": menu(),
        "theme": {
            "name": "material",
            "font": False,
            "features": [
                "content.code.copy",
                "navigation.footer",
                "navigation.top",
                "search.highlight",
            ],
            "palette": [
                palette("light", "default", "weather-night", "dark"),
                palette("dark", "slate", "weather-sunny", "light"),
            ],
        },
        "extra_css": ["site.css"],
        "validation": {"links": dict.fromkeys(["anchors", "unrecognized_links"], "warn")},
        "not_in_nav": "*",
        "markdown_extensions": [
            "mdx_truly_sane_lists",
            "pymdownx.highlight",
            "pymdownx.superfences",
            {"toc": {"permalink": True, "slugify": _slug}},
        ],
        "plugins": [
            "search",
            {"mkdocstrings": {"handlers": {"python": {"paths": [str(ROOT)], "options": api}}}},
        ],
    }


def build(site: Path) -> None:
    """Build the site. A broken link raises MkDocs' `Abort`, which is a `SystemExit`."""
    from mkdocs.commands.build import build as build_pages
    from mkdocs.config import load_config

    with tempfile.TemporaryDirectory() as scratch:
        pages, empty = Path(scratch, "pages"), Path(scratch, "mkdocs.yml")
        empty.touch()
        stage(pages)
        config = load_config(
            str(empty), docs_dir=str(pages), site_dir=str(site.resolve()), **_settings()
        )
        config.plugins.on_startup(command="build", dirty=False)
        build_pages(config)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "site", nargs="?", type=Path, default=ROOT / "runs" / "site", metavar="FOLDER"
    )
    site = parser.parse_args().site
    logging.basicConfig(format="%(message)s")
    print(f"building {site} …", flush=True)
    build(site)
    print(
        f"to browse it with search enabled, run: python -m http.server --bind 127.0.0.1 --directory {site}"
    )


if __name__ == "__main__":
    main()
