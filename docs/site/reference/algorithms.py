"""The page of algorithms: what each is for, a comparison on one task, and the papers."""

import inspect
import re
from collections.abc import Iterator
from typing import Any

from catalogue import CATALOGUE, FAMILIES, comparison
from docstrings import bullets, prose, publications, references, table

import jaxdist as jd
from reference import api

STUDIES = "../evidence/studies.md"
# Authors and a year, which tell a citation from other text.
CITATION = re.compile(r"[A-Z][\w-]+(?: et al\.| and \w+)?, [A-Z\d].*\b(?:19|20)\d\d\b")


def page() -> str:
    """The text of algorithms.md."""
    families = [
        f"## {family.title}\n\n{family.about}\n\n{_table(list(family.entries))}"
        for family in FAMILIES.values()
    ]
    introduction = f"""# Algorithms

jaxdist has {len(CATALOGUE)} algorithms in {len(FAMILIES)} families. Try those in **bold** first, or see
[how to choose](../algorithms/choosing.md). Each name links to its formula, arguments and example."""
    return "\n\n".join([introduction, *families, _wrappers(), _comparison(), _papers()])


def _table(names: list[str]) -> str:
    rows = []
    for name in sorted(names, key=lambda name: CATALOGUE[name].tier):
        entry, link = CATALOGUE[name], api.link(f"jd.{name}")
        shown = f"**{link}**" if entry.tier == 1 else link
        rows.append([shown, prose(entry.when), prose(entry.sends), prose(entry.paper)])
    return table(["algorithm", "use it for", "each worker sends", "paper"], rows)


def _wrappers() -> str:
    return f"""## Additions to an algorithm

- {api.link("jd.faulty")} simulates lost messages and workers that drop out.
- {api.link("jd.timed")} reports the simulated time of a synchronous algorithm.
- {api.link("jd.averaged")} keeps an exponential moving average (EMA) of the model.
- {api.link("jd.byzantine")} simulates [Byzantine workers]({STUDIES}) with the attacks in
  [`jd.attacks`](api/attacks.md). To defend against them, pass a robust aggregator such as
  `reducer=jd.robust.median()` to an algorithm that accepts one.
- `personal=[...]` in {api.link("jd.execute")} names parameters that each worker keeps to itself."""


def _comparison() -> str:
    results = comparison.results()
    costs = comparison.costs(results["rows"], list(CATALOGUE))
    never = ", ".join(f"`{name}`" for name in comparison.never_best(costs))
    return f"""## All algorithms on one task

No algorithm is best in every column. Lower is better throughout. These algorithms are not among the best in
any column: {never}.

Eight workers train an MLP on the digits data set until the test accuracy reaches {results["target"]}. The
data are split at random (IID) or sorted by label (non-IID). Each figure is the median of {results["seeds"]}
seeds, with a tuned learning rate and momentum. The command is `python configs/studies/all_methods.py`.

- **Steps** count eight gradients each.
- **MB** is the number of megabytes that one worker sends for the MLP.
- The three **times** are simulated seconds for a model of 100 million parameters whose gradient takes 0.1 s:
  on a 400 Gb/s network (fast), on a 1 Gb/s network (slow), and with free communication but one worker that is
  four times slower than the others (straggler).

A bold figure is at most {comparison.NEAR} times the best in its column; seeds often differ by that much. A
dash means that none of twelve settings reached the accuracy within {results["most_steps"]:,} steps.

{comparison.table(costs)}

The comparison has these limits:

- The clocks of the asynchronous algorithms do not model a network. Their megabytes and their fast and slow
  times are estimates from the messages of `all_reduce`, `local_sgd` or `gossip`, with a sharded server and no
  overlap.
- An iteration of `lbfgs` counts as two passes over all data, or 45 steps. Its line search may take more.
- The [other arguments](../../configs/studies/all_methods.py) are not tuned: periods are 8 steps, sparse
  algorithms send about 1 % of the values, and `federated` uses SCAFFOLD. The topologies differ: one peer per
  step, a ring, or a tree. `event_triggered` is also charged for messages that it does not need.
  `sharded_all_reduce` is given the step counts of `all_reduce`.
- `sign_majority` fails with non-IID data, where the majority of the signs need not be the sign of the mean
  gradient.
- Compression is assumed to take no time. Compressors that are passed as arguments are
  [compared separately]({STUDIES}).
- The runs are short and the model is small. Other strengths of an algorithm do not count here, such as lower
  memory use, directed links, or tolerance of clients that drop out."""


def _list_members() -> Iterator[tuple[str, Any, str, Any]]:
    """Each public name with its value, after the path of its module and that module."""
    for path, module in api.public_modules("jd", jd):
        for name, value in api.members(module).items():
            yield path, module, name, value


def _list_citations_of_files() -> Iterator[tuple[str, str]]:
    """Each citation in the docstring of a file whose public names cite nothing, with a link to these."""
    uncited: dict[tuple[str, Any], list[str]] = {}
    for path, module, name, value in _list_members():
        if module is not jd and not references(value.__doc__):
            link = api.link(f"{path}.{name}")
            uncited.setdefault((path, inspect.getmodule(value)), []).append(link)

    # The docstring of a file does not say which of its functions a paper belongs to.
    for (path, source), links in uncited.items():
        link = links[0] if len(links) == 1 else f"[`{path}`]({api.page_of(path)})"
        for paragraph in inspect.cleandoc(source.__doc__).split("\n\n")[1:]:
            yield from ((x, link) for x in publications(paragraph) if CITATION.match(x))


def _identify_paper(paper: str) -> str:
    number = re.search(r"arXiv:[\d.]*\d", paper)
    return number[0] if number else re.sub(r" \(.*", "", paper).rstrip(".")


def _papers() -> str:
    in_the_api = {
        _identify_paper(paper)
        for *_, value in _list_members()
        for paper in references(value.__doc__)
    }
    texts: dict[str, str] = {}
    cited: dict[str, dict[str, None]] = {}
    for paper, link in _list_citations_of_files():
        key = _identify_paper(paper)
        if key in in_the_api:
            continue
        # Of several citations of a paper, that without a remark and with the whole title is shown.
        texts[key] = max(texts.get(key, paper), paper, key=lambda x: ("(" not in x, len(x)))
        cited.setdefault(key, {})[link] = None
    ordered = sorted(cited, key=texts.__getitem__)
    papers = bullets(f"{prose(texts[key])} — {', '.join(cited[key])}" for key in ordered)
    return f"""## Papers

Please cite the papers of the algorithms, compressors, topologies and models that you use.
Their entries in [the API reference](api.md) end with their papers, except for these:

{papers}"""
