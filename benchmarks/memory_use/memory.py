"""The peak memory of a training process, in multiples of its parameters.

The state of DiLoCo with AdamW is five times the parameters, which are 268 MB here. On a CPU the host's copy
of an asynchronous save counts too. On an accelerator that copy is in the host's memory.
"""

import os
import subprocess
import sys
from pathlib import Path

PROGRAM = Path(__file__).parents[1] / "programs" / "peak_memory.py"
ROWS = {
    "step": "`trainer.step` in a loop",
    "synchronous": "`jd.train`, synchronous saves",
    "train": "`jd.train`",
    "joint": "`jd.train` as a site of `jd.Joint`",
}


def measure(*, layers: int = 16, rows: tuple[str, ...] = (*ROWS,)) -> str:
    """Peak resident memory beyond that of the imports; each row runs in a new process.

    Args:
      layers: the number of layers, of 16.8 MB each
      rows: step, synchronous, train, joint
    """
    lines = ["| DiLoCo with AdamW | peak memory, in multiples of the parameters |", "|---|---|"]
    for row in rows:
        saves = "0" if row == "synchronous" else "1"
        variables = {**os.environ, "JAX_PLATFORMS": "cpu", "JAXDIST_ASYNC_SAVES": saves}
        command = [sys.executable, str(PROGRAM), row, str(layers)]
        peak = subprocess.run(command, env=variables, stdout=subprocess.PIPE, text=True, check=True)
        lines.append(f"| {ROWS[row]} | {float(peak.stdout):.1f} |")
    return "\n".join(lines)
