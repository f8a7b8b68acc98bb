"""jaxdist topology: shows the graph, mixing matrix and consensus speed of a topology."""

import difflib
import io
from pathlib import Path
from typing import Annotated, Any

from jaxdist import limits
from jaxdist.cli import printing
from jaxdist.cli.types import FILE, LOCAL_FOLDER
from jaxdist.errors import Refused
from jaxdist.storage import default_files, paths


def run(
    name: str,
    /,
    *,
    size: int = 8,
    workdir: Annotated[Path, LOCAL_FOLDER] = Path(),
    output: Annotated[Path | None, FILE] = None,
) -> None:
    """Show the graph, mixing matrix and consensus speed of a topology.

    Args:
      name: the name of a topology in jd.topology, for example ring
      size: the number of workers
      workdir: the folder for the plot
      output: the file for the plot (default: NAME_SIZE.png in the workdir)
    """
    import numpy as np

    from jaxdist import topology
    from jaxdist.run.reports import plots

    if name not in topology.CATALOGUE:
        near = difflib.get_close_matches(name, topology.CATALOGUE, 3) or sorted(topology.CATALOGUE)
        raise Refused(f"there is no topology {name!r}; did you mean {', '.join(near)}?")
    limits.check(limits.DENSE_WORKERS, size, "the topology to show")
    made = topology.CATALOGUE[name](size)
    print(made)
    printed = min(made.period, 4) if made.size <= 16 else 0
    for step in range(printed):
        print(f"mixing matrix of round {step} (rows: receivers)")
        print(np.array2string(made.matrix(step), precision=3, suppress_small=True))
    if 0 < printed < made.period:
        print(f"{made.period - printed} more rounds are not printed")
    printing.row("degree", made.degree)
    printing.row("directed", "yes" if made.directed else "no")
    printing.row("stochastic", made.stochastic)
    printing.row("spectral gap", f"{made.spectral_gap:.4g}")
    printing.row("rounds to consensus", _rounds(made))
    file = output or workdir / f"{name}_{size}.png"
    paths.check_writable(file.parent)
    image = io.BytesIO()
    plots.draw_topology(made, output or image, title=f"{name}, size {made.size}")
    printing.row("drawn", output or default_files.write(file, image.getvalue()))


def _rounds(made: Any) -> str:
    """Rounds of mixing until all workers are near the mean, from any start."""
    from jaxdist.topology.spectrum import rounds_to_consensus

    rounds, enough = rounds_to_consensus(made.rounds, within=1e-3, most=10_000)
    return f"{rounds} (from anywhere to within 1e-3)" if enough else f"more than {rounds:,}"
