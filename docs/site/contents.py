"""The order of the pages on the site, and what a page has there beyond its file in the repository."""

import os
import re
import shutil
from collections.abc import Iterable
from pathlib import Path

# What stands in the side bar below which heading. A page has its own title, or one that is shorter.
HEADINGS = {
    "Start": {
        "docs/installation": "",
        "docs/tutorial": "Tutorial",
        "docs/concepts": "",
        "docs/flax_walkthrough": "Move a Flax script",
        "docs/paper_walkthrough": "Compare algorithms for a paper",
        "docs/csv_walkthrough": "From a CSV to predictions",
        "examples/README": "",
    },
    "Training": {
        "docs/models": "",
        "docs/several_networks": "",
        "docs/own_loop": "",
        "docs/data": "",
        "docs/evaluation": "",
        "docs/checkpointing": "",
        "docs/fine_tuning": "",
        "docs/language_models": "",
        "docs/text_data": "",
        "docs/configs_and_sweeps": "",
        "docs/comparing": "Comparing runs",
        "docs/tasks": "",
        "docs/debugging": "",
    },
    "Algorithms": {
        "docs/choosing": "",
        "docs/local_sgd": "",
        "docs/federated": "",
        "docs/gossip": "",
        "docs/compression": "",
        "docs/simulation": "",
        "docs/custom_algorithms": "",
    },
    "Scale": {
        "docs/sharding": "",
        "docs/overlap": "",
        "docs/plan": "Predicting step times",
        "docs/multi_host": "Multi-GPU and multi-host",
        "docs/streaming": "",
    },
    "Sites": {
        "docs/two_sites": "",
        "docs/slow_links": "",
        "docs/site_in_your_loop": "An existing script as a site",
        "docs/table_sites": "",
        "docs/consortium": "",
        "docs/changing_sites": "",
        "docs/differential_privacy": "",
    },
    "Reference": {
        "docs/reference/api": "",
        "docs/reference/cli": "",
        "docs/reference/algorithms": "",
        "docs/reference/configs": "",
        "docs/reference/run_folder": "",
        "docs/model_reference": "",
        "docs/data_reference": "",
        "docs/language_model_reference": "",
        "docs/sharding_reference": "",
        "docs/results_reference": "",
        "docs/multi_host_reference": "",
        "docs/site_security": "",
        "docs/site_reference": "",
        "docs/privacy_reference": "",
        "docs/resuming": "",
        "docs/combining": "",
        "docs/migrating": "Migrating",
        "docs/troubleshooting": "",
        "docs/upgrading_jax": "",
        "docs/limits": "",
        "docs/reference/environment": "",
        "docs/reference/exit_codes": "",
        "docs/reference/extras": "",
    },
    "Evidence": {
        "docs/benchmarks": "Benchmarks",
        "docs/studies": "Studies",
        "docs/published": "",
        "configs/README": "Results of the configs",
    },
    "Project": {
        "docs/engine": "",
        "docs/decisions": "",
        "CONTRIBUTING": "",
        "CHANGELOG": "",
    },
}
# Pages below another page.
BELOW = {
    "docs/reference/api": ["docs/reference/api/*"],
    "examples/README": ["examples/*"],
}


def with_another_page(folder: Path) -> list[Path]:
    """The Python files whose name also belongs to a notebook or a text: the site offers them as downloads."""
    return [
        path
        for path in sorted(folder.glob("*.py"))
        if any(path.with_suffix(suffix).exists() for suffix in (".ipynb", ".md"))
    ]


def toctree(pages: Iterable[str], *, caption: str = "") -> str:
    """A table of contents that is shown in the side bar only."""
    head = f":caption: {caption}\n" if caption else ""
    return f"\n\n```{{toctree}}\n:hidden:\n:glob:\n{head}\n" + "\n".join(pages) + "\n```\n"


def add(app, docname: str, source: list[str]) -> None:
    """Adds its table of contents to a page, and links that only the site has."""
    text = source[0]
    for path in with_another_page(Path(app.srcdir, "examples")):
        text = re.sub(rf"\]\(((?:[\w./]+/)?{path.name})\)", r"](path:\1)", text)
    if docname == app.config.root_doc:
        for heading, pages in HEADINGS.items():
            titled = (
                f"{title} </{page}>" if title else f"/{page}" for page, title in pages.items()
            )
            text += toctree(titled, caption=heading)
    if docname in BELOW:
        text += toctree(f"/{page}" for page in BELOW[docname])
    source[0] = text


def write_index(app, exception: Exception | None) -> None:
    """Makes the start page the one that a server shows for a folder."""
    if exception is None and app.builder.format == "html":
        shutil.copy(app.outdir / f"{app.config.root_doc}.html", app.outdir / "index.html")


def offer_colab(app, doctree) -> None:
    """Links a notebook to Colab, which reads it from the repository that GITHUB_REPOSITORY names."""
    from docutils import nodes

    path, repository = (
        app.env.doc2path(app.env.docname, base=False),
        os.environ.get("GITHUB_REPOSITORY"),
    )
    if repository and path.suffix == ".ipynb":
        address = (
            f"https://colab.research.google.com/github/{repository}/blob/main/{path.as_posix()}"
        )
        install = nodes.literal("", f"%pip install git+https://github.com/{repository}")
        link = nodes.reference("", "Open in Colab", refuri=address)
        line = nodes.paragraph("", "", link, nodes.Text(", and run there first "), install)
        doctree.next_node(nodes.section).insert(1, line)
