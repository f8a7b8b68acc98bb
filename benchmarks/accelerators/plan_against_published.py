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

    python -m benchmarks.plan_against_published > docs/scale/plan.md
"""

import numpy as np

from jaxdist.plan import chips, costs, goodput, predict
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
# Of docs/evidence/studies.md, "Killed processes": seconds of a run without kills, and with eight. It saves
# 180 times, and the next step comes 2.43 s after a kill.
KILLED = ((38, 68), (40, 63))

INTRODUCTION = """# Predicting step times

`jaxdist plan` predicts the step time, memory and goodput of a config on TPUs and GPUs that you do not have.
The predictions come from a cost model, and are [rough](#how-accurate-the-predictions-are).

```bash
jaxdist plan configs/gpt_sharded.py --size 1B --fsdp 8 --target v5e:16x16 --workers 8,32,128 --picture 1B.png
```

| `--target` of `plan` and `inspect` | meaning |
|---|---|
| `v5e:16x16`, `v5p:2x2x4`, `v6e:4x4`, `tpu7x:4x4x4` | a TPU and its slice; `inspect` also has `v4` |
| `v5litepod-8`, `v5p-32`, `v6e-16` | one slice, by Google's name |
| `a100:4` | a host with four GPUs: `t4`, `a100` (80 GB), `a100-40gb`, `l4`, `l40s`, `h100`, `h200`, `b200` |
| `'h100:8*4'` or `h100:32`, `'v5e:4x4*2'` | four hosts, or two slices |

More workers use more slices or hosts. [chips.py](../../jaxdist/plan/chips.py) has the figures of each chip
and their sources. Each GPU has its own link to other hosts: InfiniBand, or 100 Gb/s Ethernet for the L40S.
Eight L4 or four T4 share one such link.
The peak of a T4 is that of float16, because it has no bfloat16.
A TPU7x chip is two devices, and counts as two chips.

`plan` and `inspect` need only the shapes of a pretrained language model, and do not download its weights.
In your own config, write `jd.models.load_pretrained(name, weights=jd.models.needs_weights())` for that.

## The cost model

The batch per worker is constant. Each operation of the gradient is bound either by computation or by memory
bandwidth, whichever takes longer. Computation is assumed to reach 40% of the chip's peak rate
(`--utilisation`), which includes the communication between the chips of one worker. The time for
communication between workers follows from the bytes that the algorithm declares, the links between the chips,
and which workers wait for each other.

- A TPU slice has wraparound links only along an axis of 16 chips (v5e, v6e), or if it consists of whole 4x4x4
  cubes (v5p, TPU7x). Without them, a collective takes twice as long. Gossip messages follow the order that
  `jd.make_mesh` gives the workers.
- Attention uses the chip's fastest kernel unless the model names another, and elementwise operations are
  fused.
- The model leaves out the optimizer, embedding lookups, stragglers, input, failed links and the fixed
  overhead of an operation. Do not trust predictions below about 1 ms.
- Communication overlaps with computation only
  [where the compiled program allows it](overlap.md), and for at most one step. The all-reduce of a gradient
  is assumed never to overlap, which makes synchronous algorithms look slower, above all on GPUs.
- `sharded_all_reduce` is charged for a reduce-scatter. The all-reduce that v5e and v5p use in its place makes
  a step send 1.5 times as much.
- A gossip ring leaves each slice through a single chip, whose share of the data-center network becomes the
  bottleneck. Algorithms that first average within each slice are faster.

## Memory, input and checkpoints

A second table shows what the config needs, computed from the shapes of its state and batches. It has the
bytes that a host reads per second, the memory of a device at the start, in a step and in an evaluation, and
that of a host at the start, during a save and to export the model.
It also has the size of a checkpoint, and the time to write it at `--store-bandwidth`, which is
1e9 bytes per second for all hosts together by default.

```bash
jaxdist plan configs/gpt_sharded.py --target v5e:4x4 --workers 16 --size 1B --check
```

`--check` prints an error with a suggested fix for everything that does not fit the target, and exits with 2.
If everything fits, it compiles a step for the target and checks its memory. That takes minutes, and needs the
extra `aot`.

`--check` and `inspect` compile the step as a run on the whole target would: with its
[compiler options](overlap.md#the-default-options), and with each worker's examples spread over the remaining
chips if the config sets `spread_examples`. A prediction without `--check` gives each worker only the chips of
its `model_axes`, or those of `--chips-per-worker`.

Without `--check`, `plan` only warns if a chip has too little memory. The memory of a step is then that of a
gradient compiled for the CPU, and an accelerator can differ widely.
`configs/recommend_dlrm.py --target v5e:2x4 --workers 8` needs eleven times as much there, and
`configs/gpt_sharded.py --size 124M --bfloat16` needs 0.6 times as much. Two CPU processes needed 0.7 to 0.9
times the predicted memory (`python -m pytest -m slow tests/plan/test_job.py`).

## Goodput

A third table shows the share of its time that a job spends training when hosts fail, and how often it should
save. Set `--restart-seconds`, `--save-seconds` and `--failures-per-hour`, which defaults to the rate in the
training of Llama 3. If the run is shorter than a restart, or a step takes less than 1 ms, the table appears
only with `--failures-per-hour`.

## How accurate the predictions are

The predictions tend to be optimistic about communication. Of the time that published runs lost to it, the
model predicts between a tenth and all. None of these runs was used to fit the model.
`python -m benchmarks.plan_against_published` prints this page, and its docstring has the sources.

The first table compares scaling efficiencies, which are the speed per chip relative to a single pod or
machine. A value of 1 means that no time is lost to communication.

| published run | model | size | published efficiency | predicted efficiency |
|---|---|---|--:|--:|"""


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
        f"For {title} the model predicts {share:.0%} of the lost time. Over all published sizes, its "
        f"efficiencies are too {direction} by {abs(errors.mean()):.2f} on average, and off by at most "
        f"{np.abs(errors).max():.2f}."
    )


def killed() -> list[float]:
    """The predicted seconds of the runs with kills."""
    failures = goodput.Failures(restart_seconds=2.43, save_seconds=0.001)
    return [
        calm / goodput.goodput(calm / 180, failures, per_hour=8 / wall * 3600)
        for calm, wall in KILLED
    ]


def main() -> None:
    """Prints the comparison as a page."""
    assumed = predict.UTILISATION * chips.CHIPS["v5e"].peak / 1e12
    steps = 90 * 1_281_167 / (32 * 256)
    size = 4 * 25.6e6
    predicted = network.all_reduce(ETHERNET, size, 32) - network.message(ETHERNET, size)
    published = (5 - 1.6) * 3600 / steps
    walls = " and ".join(str(wall) for _, wall in KILLED)
    expected = " and ".join(f"{seconds:.0f}" for seconds in killed())
    print(f"""{INTRODUCTION}
{table_rows("MaxText on pods of 256 TPU v5e", "pods", maxtext())}
{table_rows("TensorFlow on machines with 8 K80 GPUs, at 10 Gb/s", "machines", tensorflow())}

{errors_of("MaxText", maxtext())}
{errors_of("TensorFlow", tensorflow())}

The second table compares absolute figures.

| quantity | published or measured | predicted |
|---|--:|--:|
| TFLOP/s of a v5e chip in MaxText | 99 to 120 | {assumed:.0f} |
| how much longer a step of all-reduce SGD takes than one of stochastic gradient push, on 32 nodes at \
10 Gb/s | at least {published:.2f} s | {predicted:.2f} s |
| the duration of two [killed runs](../evidence/studies.md#killed-processes) | {walls} s | {expected} s |

- The predicted speed of a chip is {predict.UTILISATION:.0%} of its peak rate. Set `--utilisation` to the \
value of your model.
- The prediction for 32 nodes is {published / predicted:.0f} times too small. The model divides bytes by the \
line rate, of which
  TCP may reach only a tenth, and it ignores stragglers.
- Predicted steps of GPT-2 on v5e and v5p are 2 to 19% longer than XLA's own estimates. This leaves out
  attention kernels, which XLA does not estimate (`python -m pytest -m slow tests/plan/test_roofline.py`).""")


if __name__ == "__main__":
    main()
