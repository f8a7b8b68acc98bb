"""The order of the pages on the site, and what a page has there beyond its file in the repository."""

import os
import re
import shutil
from collections.abc import Iterable
from pathlib import Path

# The headings and pages of the side bar and of docs/README.md. Each heading has a folder in docs/.
# A page has its own title, or one that is shorter.
HEADINGS = {
    "Start": {
        "docs/start/installation": "",
        "docs/start/tutorial": "Tutorial",
        "docs/start/concepts": "",
        "docs/start/flax_walkthrough": "Move a Flax script",
        "docs/start/porting": "",
        "docs/start/paper_walkthrough": "Compare algorithms for a paper",
        "docs/start/csv_walkthrough": "From a CSV to predictions",
        "examples/README": "",
    },
    "Training": {
        "docs/training/models": "",
        "docs/training/optimizers": "",
        "docs/training/mixed_precision": "",
        "docs/training/accumulation": "",
        "docs/training/several_networks": "",
        "docs/training/own_loop": "",
        "docs/training/data": "",
        "docs/training/evaluation": "",
        "docs/training/checkpointing": "",
        "docs/training/fine_tuning": "",
        "docs/training/language_models": "",
        "docs/training/text_data": "",
        "docs/training/preferences": "",
        "docs/training/configs_and_sweeps": "",
        "docs/training/comparing": "Comparing runs",
        "docs/training/tasks": "",
        "docs/training/debugging": "",
    },
    "Algorithms": {
        "docs/algorithms/choosing": "",
        "docs/algorithms/local_sgd": "",
        "docs/algorithms/federated": "",
        "docs/algorithms/gossip": "",
        "docs/algorithms/compression": "",
        "docs/algorithms/simulation": "",
        "docs/algorithms/custom_algorithms": "",
    },
    "Scale": {
        "docs/scale/sharding": "",
        "docs/scale/overlap": "",
        "docs/scale/plan": "Predicting step times",
        "docs/scale/multi_host": "Multi-GPU and multi-host",
        "docs/scale/streaming": "",
    },
    "Sites": {
        "docs/sites/two_sites": "",
        "docs/sites/slow_links": "",
        "docs/sites/continued_pretraining": "Continued pre-training",
        "docs/sites/site_in_your_loop": "An existing script as a site",
        "docs/sites/consortium": "",
        "docs/sites/changing_sites": "",
        "docs/sites/differential_privacy": "",
    },
    "Reference": {
        "docs/reference/api": "",
        "docs/reference/cli": "",
        "docs/reference/algorithms": "",
        "docs/reference/configs": "",
        "docs/reference/glossary": "",
        "docs/reference/run_folder": "",
        "docs/reference/model_reference": "",
        "docs/reference/data_reference": "",
        "docs/reference/evaluation_reference": "",
        "docs/reference/language_model_reference": "",
        "docs/reference/sharding_reference": "",
        "docs/reference/compiler_options": "",
        "docs/reference/plan_reference": "",
        "docs/reference/results_reference": "",
        "docs/reference/multi_host_reference": "",
        "docs/reference/site_security": "",
        "docs/reference/site_reference": "",
        "docs/reference/privacy_reference": "",
        "docs/reference/resuming": "",
        "docs/reference/combining": "",
        "docs/reference/custom_compressors": "",
        "docs/reference/compatibility": "",
        "docs/reference/migrating": "Migrating",
        "docs/reference/troubleshooting": "",
        "docs/reference/upgrading_jax": "",
        "docs/reference/limits": "",
        "docs/reference/environment": "",
        "docs/reference/exit_codes": "",
        "docs/reference/extras": "",
    },
    "Evidence": {
        "docs/evidence/benchmarks": "Benchmarks",
        "docs/evidence/studies": "Studies",
        "docs/evidence/published": "",
        "configs/README": "Configs and their results",
    },
    "Project": {
        "docs/project/engine": "",
        "docs/project/decisions": "",
        "CONTRIBUTING": "",
        "CHANGELOG": "",
    },
}
# Pages below another page.
BELOW = {
    "docs/reference/api": ["docs/reference/api/*"],
    "examples/README": ["examples/*"],
}


def list_pages(root: Path) -> str:
    """A page for docs/ that links to all pages of the side bar."""
    lines = ["# Documentation"]
    for heading, pages in HEADINGS.items():
        lines += ["", f"## {heading}", ""]
        for page in pages:
            path = root / f"{page}.md"
            title = path.read_text("utf-8").splitlines()[0].removeprefix("# ")
            lines.append(f"- [{title}]({os.path.relpath(path, root / 'docs')})")
    return "\n".join(lines)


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
        text += toctree(["All pages </docs/README>"])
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
