"""Every method by name, for the conformance tests and docs/methods.md."""

from catalogue import (
    asynchronous,
    comparison,
    compressed,
    decentralized,
    local_updates,
    synchronous,
)
from catalogue.entry import Entry as Entry

CATALOGUE: dict[str, Entry] = {
    **synchronous.ENTRIES,
    **local_updates.ENTRIES,
    **decentralized.ENTRIES,
    **asynchronous.ENTRIES,
    **compressed.ENTRIES,
}


def first() -> str:
    """The methods to pick first, as a Markdown table."""
    rows = [f"| `{name}` | {e.when} |" for name, e in CATALOGUE.items() if e.tier == 1]
    return "\n".join(["| method | use it for |", "|---|---|", *rows])


def others() -> str:
    """All other methods, as a list for each family."""
    lists = []
    for family in (synchronous, local_updates, decentralized, asynchronous, compressed):
        title = family.__name__.split(".")[-1].replace("_", " ").capitalize()
        items = [f"- `{name}`: {e.when}" for name, e in family.ENTRIES.items() if e.tier == 2]
        lists.append("\n".join([f"**{title}**", "", *items]))
    return "\n\n".join(lists)


def page() -> str:
    """The page docs/methods.md."""
    results = comparison.results()
    costs = comparison.costs(results["rows"], list(CATALOGUE))
    never = ", ".join(f"`{name}`" for name in comparison.never_best(costs))
    return f"""# Methods

`help(jd.gossip)` has a method's rule, arguments, messages and paper. See also [how to choose](choosing.md).

## Pick one of these first

{first()}

## The others

{others()}

## All on one task

`python configs/studies/all_methods.py` ({results["date"]})

Eight workers train an MLP on digits, split at random (iid) or sorted by label, until test accuracy
{results["target"]}: the median of {results["seeds"]} seeds, at a tuned rate and momentum. Steps count eight
gradients each; MB are what one worker of the MLP sends. Seconds are simulated, for 100 million parameters
whose gradient takes 0.1 s: at 400 Gb/s (fast), at 1 Gb/s (slow), and with free messages but one worker four
times slower (straggler). Bold: at most {comparison.NEAR} times the best, for seeds often differ as much.
"-": not within {results["most_steps"]:,} steps at any of twelve settings.

{comparison.table(costs)}

**Never among the best here:** {never}.

What is not comparable:

- Clocks of asynchronous methods know no network. Their MB, fast and slow are estimates: the messages of
  `all_reduce`, `local_sgd` or `gossip`, with a sharded server and no overlap.
- An iteration of `lbfgs` is charged two passes over all data, 45 steps; its line search may take more.
- [Arguments](../configs/studies/all_methods.py) are not tuned: periods of 8, about 1 % of the numbers where
  sparse, `federated` with SCAFFOLD. Graphs differ: one peer a step, a ring, or a tree. `event_triggered`
  pays for unneeded messages too. `sharded_all_reduce` is given the steps of `all_reduce`.
- Compression takes no time, and [compressors as arguments](measurements.md#slow-and-fast-networks) are left
  out.
- Runs are short and the model is small. What else a method is for does not count: memory, directed links,
  clients that are away.

## Around any method

- `jd.faulty`: lost messages and absent workers.
- `jd.timed`: simulated seconds of a synchronous method.
- `jd.averaged`: an exponential moving average (EMA) of the model.
- `jd.byzantine` with `jd.attacks`: [workers that lie](measurements.md#workers-that-lie). Against them:
  `reducer=jd.robust.median()`, where a method takes it.
- `personal=[...]` of `jd.execute`: parameters that each worker keeps to itself."""
