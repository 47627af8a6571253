"""The site of `make docs` has every page, needs no network, and fits a phone."""

from __future__ import annotations

import json
import os
import re
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import TYPE_CHECKING
from urllib.parse import unquote, urldefrag

import pytest

import trilith
from scripts import build_site
from tests.browser import Look, browser, open_page, take_screenshot
from tests.test_docs import PAGES

if TYPE_CHECKING:
    from collections.abc import Iterator

    from playwright.sync_api import Browser

pytestmark = pytest.mark.system

__all__ = ["browser"]

IS_THOROUGH = "TRILITH_FAULTS" in os.environ


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("site")
    build_site.build(folder)
    return folder


@pytest.fixture(scope="module")
def url(site: Path) -> Iterator[str]:
    """Serve the site. CI shortens its search index, because the browser indexes all of it again for every page."""
    if not IS_THOROUGH:
        file = site / "search" / "search_index.json"
        index = json.loads(file.read_text("utf-8"))
        file.write_text(json.dumps(index | {"docs": index["docs"][:5]}), "utf-8")
    with ThreadingHTTPServer(
        ("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=site)
    ) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


def test_every_page_is_built(site: Path) -> None:
    built = [
        page.with_name("index.html") if page.stem == "README" else page.with_suffix(".html")
        for page in PAGES
    ]
    assert [page for page in built if not (site / page).exists()] == []


def test_every_link_resolves_and_no_external_resources_are_loaded(site: Path) -> None:
    texts = {page: page.read_text("utf-8") for page in site.rglob("*.html") if page.stem != "404"}
    for page, text in texts.items():
        for tag, target in set(re.findall(r'<(\w+) [^>]*?(?:href|src)="([^"]*)"', text)):
            if re.match(r"(https?:)?//", target):
                assert tag == "a", (page, target)
            elif not target.startswith(("javascript:", "data:")):
                path, anchor = urldefrag(unquote(target))
                linked = (page.parent / path).resolve() if path else page
                assert linked.exists(), (page, target)
                assert not anchor or f'id="{anchor}"' in texts[linked], (page, target)


def test_api_reference_covers_all_public_names(site: Path) -> None:
    text = (site / "docs/reference/api.html").read_text("utf-8")
    adapters = [
        f"{module}.{name}"
        for module in ("sklearn", "river")
        for name in ("Classifier", "Regressor")
    ]
    in_torch = ["Embedding", "EmbeddingBag", "connect", "connect_replicas"]
    in_torch += ["EmbeddingBagCollection", "Bags", "PooledEmbeddings"]
    names = [*trilith.__all__, *adapters, *(f"torch.{name}" for name in in_torch)]
    listed = re.findall(r"<h2 [^>]*>\s*trilith\.([\w.]+)", text)
    assert sorted(listed) == sorted(names)
    assert listed[:3] == ["Model", "Job", "Client"]
    assert "EmbeddingBag.set_time" in text
    assert "Job.serve" in text
    assert "Model.partial_fit" in text


def test_the_notebook_is_a_page_with_its_outputs(site: Path) -> None:
    text = (site / "examples/quickstart.ipynb.html").read_text("utf-8")
    assert "Better than the base-rate baseline" in text
    assert 'src="data:image/png' in text
    assert "cell_type" not in text


@pytest.mark.parametrize(
    ("block", "label"),
    [
        ("\n$ trilith train examples/custom-csv.yaml\nwhat came back", "run by the tests"),
        ("\n$ trilith train examples/custom-csv.yaml\n$ trilith train job.yaml", "example"),
        ("\n$ trilith serve examples/custom-csv.yaml", "example"),
        ("sh\nray up cluster/config.yaml", "example"),
        ("yaml\njob: recipes", None),
    ],
)
def test_commands_are_run_by_tests_or_marked_as_examples(block: str, label: str | None) -> None:
    found = re.findall(r'title="(.*)"', build_site.with_labels(f"```{block}\n```"))
    assert found == ([label] if label else [])


def test_only_the_first_example_of_a_guide_is_marked_as_run() -> None:
    block = "```console\n$ trilith train job.yaml\n## output\n```\n"
    page = f"# Title\n\n## Example\n\n{block}\n{block}\n## Details\n\n{block}"
    end = build_site.first_example_end(Path("docs/guides/page.md"), page)
    labels = re.findall(r'title="(.*)"', build_site.with_labels(page, end))
    assert labels == ["run by the tests", "run by the tests", "example"]
    assert build_site.first_example_end(Path("docs/reference/page.md"), page) == 0


@pytest.mark.slow
@pytest.mark.parametrize("look", ["light", "dark", "phone"])
def test_pages_fit_the_screen(browser: Browser, url: str, look: Look) -> None:
    names = ["index"]
    # The dark pages have the layout of the light ones, and all pages get their colors from one template.
    if look != "dark" or IS_THOROUGH:
        names += ["docs/reference/evidence", "docs/reference/job-file", "docs/reference/api"]
    with open_page(browser, url, look) as page:
        for name in names:
            if name != "index":  # which is open already
                page.goto(f"{url}{name}.html")
            assert (
                page.evaluate("document.documentElement.scrollWidth") == page.viewport_size["width"]
            )
            scheme = page.get_attribute("body", "data-md-color-scheme")
            assert scheme == ("slate" if look == "dark" else "default")
        if IS_THOROUGH:  # a picture of the whole page takes seconds
            page.goto(url)
            take_screenshot(page, f"site-{look}")
