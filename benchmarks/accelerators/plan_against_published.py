"""Compares `jaxdist plan` with published scaling tables from which none of its constants was taken.

Only speeds of one pod, or of one machine, are taken from a table: efficiencies are relative to them.
Everything else is the model's: bytes from the parameters, links from `jaxdist.simulation.network.PRESETS`.

1. MaxText's README (github.com/AI-Hypercomputer/maxtext, "TPU v5e"): TFLOP/s a chip on 1 to 32 pods of 256
   v5e chips; each pod holds one copy, shared out over it, and pods average gradients over the
   data-centre network. `MaxText/configs/v5e/{16b,64b}.sh`: 6 and 2 sequences of 2048 tokens a chip.
2. TensorFlow's benchmarks of May 2017 (github.com/tensorflow/docs, site/en/r1/guide/performance/
   benchmarks.md, "Amazon EC2 Distributed"): images a second on 1 to 8 instances p2.8xlarge of 8 K80 GPUs
   each, variables replicated and updated together, synthetic data. 10 Gb/s a p2.8xlarge: Amazon's briefing
   "GPU and FPGA" of March 2017. Parameters: keras.io/api/applications.
3. Not a table, but the abstract of Assran et al. (arXiv:1811.10792, first version): ResNet-50, 90 epochs
   of ImageNet on 32 nodes and 10 Gb/s Ethernet take SGP 1.6 hours and AllReduce-SGD "over 5"; 256 images a
   node, by its `job_scripts/submit_SGP_ETH.sh`.

    python -m benchmarks plan_against_published
"""

import numpy as np

from jaxdist.plan import chips, costs, predict
from jaxdist.simulation import network
from jaxdist.simulation.network import PRESETS

ETHERNET = PRESETS["ethernet_10g"]
PODS = (1, 2, 4, 8, 16, 32)
# Name -> parameters, tokens a chip and step, published TFLOP/s a chip on that many pods.
MAXTEXT = {
    "16B": (16e9, 6 * 2048, (120, 117, 117, 115, 111, 108)),
    "64B": (64e9, 2 * 2048, (118, 112, 110, 108, 105, 99)),
}
MACHINES = (1, 2, 4, 8)
# Name -> parameters, images a machine and step, published images a second on that many machines.
TENSORFLOW = {
    "InceptionV3": (23.9e6, 8 * 64, (229, 459, 902, 1783)),
    "ResNet-50": (25.6e6, 8 * 64, (378, 751, 1388, 2744)),
    "ResNet-152": (60.4e6, 8 * 32, (146, 291, 565, 981)),
}


def maxtext() -> list[tuple[str, int, float, float]]:
    """(model, pods, published, predicted) efficiency against one pod."""
    rows = []
    for name, (parameters, tokens, published) in MAXTEXT.items():
        for pods, speed in zip(PODS, published, strict=True):
            layout = costs.lay_out("v5e:16x16", pods, chips=256)
            compute = 6 * parameters * tokens / (predict.UTILISATION * layout.chip.peak)
            exchange = costs.all_reduce_seconds(layout, 4 * parameters)
            rows.append((name, pods, speed / published[0], compute / (compute + exchange)))
    return rows


def tensorflow() -> list[tuple[str, int, float, float]]:
    """(model, machines, published, predicted) efficiency against one machine."""
    rows = []
    for name, (parameters, images, published) in TENSORFLOW.items():
        compute = images / published[0]
        for machines, speed in zip(MACHINES, published, strict=True):
            exchange = network.all_reduce(ETHERNET, 4 * parameters, machines)
            efficiency = speed / (machines * published[0])
            rows.append((name, machines, efficiency, compute / (compute + exchange)))
    return rows


def table_rows(title: str, unit: str, rows: list[tuple[str, int, float, float]]) -> str:
    """The efficiencies at the largest size, as rows of the table."""
    most = max(count for _, count, _, _ in rows)
    return "\n".join(
        f"| {title} | {name} | {count} {unit} | {published:.2f} | {predicted:.2f} |"
        for name, count, published, predicted in rows
        if count == most
    )


def errors_of(title: str, rows: list[tuple[str, int, float, float]]) -> str:
    """Two sentences about the time that is lost at the largest size, and the error at all sizes."""
    most = max(count for _, count, _, _ in rows)
    largest = [(a, b) for _, count, a, b in rows if count == most]
    errors = np.array([b - a for _, count, a, b in rows if count > 1])
    share = sum(1 - b for _, b in largest) / sum(1 - a for a, _ in largest)
    direction = "high" if errors.mean() > 0 else "low"
    return (
        f"For {title} the model predicts {share:.0%} of the lost time.\n"
        f"Over all published sizes, its efficiencies are too {direction} by {abs(errors.mean()):.2f} on "
        f"average, and off by at most {np.abs(errors).max():.2f}."
    )


def main() -> None:
    """Prints the comparison, with which docs/reference/plan_reference.md ends."""
    assumed = predict.UTILISATION * chips.CHIPS["v5e"].peak / 1e12
    steps = 90 * 1_281_167 / (32 * 256)
    size = 4 * 25.6e6
    predicted = network.all_reduce(ETHERNET, size, 32) - network.message(ETHERNET, size)
    published = (5 - 1.6) * 3600 / steps
    print(f"""\
| published run | model | size | published efficiency | predicted efficiency |
|---|---|---|--:|--:|
{table_rows("MaxText on pods of 256 TPU v5e", "pods", maxtext())}
{table_rows("TensorFlow on machines with 8 K80 GPUs, at 10 Gb/s", "machines", tensorflow())}

{errors_of("MaxText", maxtext())}
{errors_of("TensorFlow", tensorflow())}

The second table compares absolute figures.

| quantity | published | predicted |
|---|--:|--:|
| TFLOP/s of a v5e chip in MaxText | 99 to 120 | {assumed:.0f} |
| how much longer a step of all-reduce SGD takes than one of stochastic gradient push, on 32 nodes at \
10 Gb/s | at least {published:.2f} s | {predicted:.2f} s |

- The predicted speed of a chip is {predict.UTILISATION:.0%} of its peak rate.
  Set `--utilisation` to the value of your model.
- The prediction for 32 nodes is {published / predicted:.0f} times too small.
  The model divides bytes by the line rate, of which TCP may reach only a tenth, and it ignores stragglers.
- Predicted steps of GPT-2 on v5e and v5p are 2 to 19% longer than XLA's own estimates.
  This leaves out attention kernels, which XLA does not estimate \
(`python -m pytest -m slow tests/plan/test_roofline.py`).""")


if __name__ == "__main__":
    main()
