"""The model of `jaxdist plan` beside published scaling tables that none of its constants comes from.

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

    python benchmarks/plan_against_published.py > docs/plan.md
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
# Of docs/studies.md, "Killed processes": seconds of a run without kills, and with eight. It saves 180
# times, and the next step comes 3.85 s after a kill.
KILLED = ((92, 130), (100, 146))

INTRODUCTION = """# `jaxdist plan`: predictions and their errors

```bash
jaxdist plan configs/digits_gossip.py --target v5e:16x16 --workers 64,256,1024,4096 --picture plan.png
```

| `--target`, also of `jaxdist inspect` | is |
|---|---|
| `v5e:16x16`, `v5p:2x2x4`, `v6e:4x4` | a TPU and the shape of a slice; `inspect` also has `v4` and `tpu7x` |
| `v5litepod-8`, `v5p-32`, `v6e-16` | one slice, as Google names it |
| `a100:4` | a host with four GPUs: `a100` (80 GB), `a100-40gb`, `l40s`, `h100`, `h200`, `b200` |
| `'h100:8*4'` or `h100:32`, `'v5e:4x4*2'` | four hosts, two slices |

More workers use more slices or hosts. [chips.py](../jaxdist/plan/chips.py) has the figures and their sources;
each GPU has a link of its own to other hosts, InfiniBand or for the L40S 100 Gb/s of Ethernet.

The batch per worker
is constant. Each operation of a worker's gradient takes the longer of two times: for its FLOPs at 40% of the
chip's peak rate (`--utilisation`), which includes what the chips of a worker send, or for the bytes that it
moves at the bandwidth of the memory. Communication time follows from the bytes that the method declares, the
links between chips, and the workers that wait for each other.

- Attention has the chip's fastest kernel unless the model names another; elementwise operations are fused.
- The optimizer, lookups in tables, stragglers, input, failed links and the fixed overhead of an operation are
  left out, so do not trust predictions below about 1 ms.
- Communication overlaps with computation only where the compiled program allows it
  ([which methods](studies.md#overlap-of-communication-and-computation-on-tpus)). The all-reduce of a
  gradient is assumed never to overlap, so predictions for synchronous methods are rather too slow.
- `sharded_all_reduce` is charged for a reduce-scatter; the all-reduce of v5e and v5p sends 1.5 times as much.
- A gossip ring leaves each slice through a single chip, whose share of the data-center network is then the
  bottleneck. Methods that first average within slices are faster.

## Memory, reading and saving

A second table has what the config needs, from the shapes of its state and batches: what a host reads each
second, the memory of a device and of a host at the start, in a step and in a save, and the size of a
checkpoint with its time at `--store-bandwidth` (1e9 bytes a second) for all hosts.

```bash
jaxdist plan configs/gpt_sharded.py --target v5e:4x4 --workers 16 --size 1B --check
```

A third table has the share of its time in which the job trains when hosts fail, and how often to save. Give
it `--failures-per-hour` (default: as Llama 3 had them), `--restart-seconds` and `--save-seconds`. A run
that is shorter than a restart, or whose steps take less than 1 ms, has it only with `--failures-per-hour`.

`--check` prints a line, with a cure, for each thing that does not fit the target, and exits with 2. If
all fit, it compiles a step for the target (`pip install 'jaxdist[aot]'`; minutes), and checks its memory.
Without `--check` the memory in a step is that of a gradient compiled for CPU. A TPU can need more, for
`configs/recommend_dlrm.py --target v5e:2x4 --workers 8` eleven times as much, or less, for
`configs/gpt_sharded.py --size 124M --bfloat16` 0.6 times. Two processes on CPU needed 0.7 to 0.9 times the
predicted memory (`python -m pytest -m slow tests/plan/test_job.py`).

## Errors of predicted times

`python benchmarks/plan_against_published.py` prints this page; its docstring has the sources of the
published numbers, none of which was used to fit the model. Efficiencies (compute time over step time)
are published/predicted.

**XLA's estimates for GPT-2 on v5e and v5p.** Predicted steps are 2 to 19% longer, without attention kernels,
which XLA does not estimate (`python -m pytest -m slow tests/plan/test_roofline.py`).
"""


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


def show(title: str, unit: str, rows: list[tuple[str, int, float, float]]) -> None:
    """Prints the efficiencies at the largest size, and the error at all sizes."""
    most = max(count for _, count, _, _ in rows)
    largest = [(name, a, b) for name, count, a, b in rows if count == most]
    errors = np.array([b - a for _, count, a, b in rows if count > 1])
    share = sum(1 - b for _, _, b in largest) / sum(1 - a for _, a, _ in largest)
    print(
        f"**{title}.** With {most} {unit}: "
        + ", ".join(f"{name} {a:.2f}/{b:.2f}" for name, a, b in largest)
        + f". Over all sizes the mean error is {errors.mean():+.3f}, the largest "
        f"{max(errors, key=abs):+.3f}. The model predicts {share:.0%} of the time that is lost.\n"
    )


def killed() -> list[float]:
    """The predicted seconds of the runs with kills."""
    failures = goodput.Failures(restart_seconds=3.85, save_seconds=0.001)
    return [
        calm / goodput.goodput(calm / 180, failures, per_hour=8 / wall * 3600)
        for calm, wall in KILLED
    ]


def main() -> None:
    """Prints the comparison as a page."""
    print(INTRODUCTION)
    show("MaxText on pods of 256 TPU v5e", "pods", maxtext())
    assumed = predict.UTILISATION * chips.CHIPS["v5e"].peak / 1e12
    print(
        f"Absolute speeds differ more: the model assumes {predict.UTILISATION:.0%} of the peak rate, "
        f"{assumed:.0f} TFLOP/s per chip, but MaxText reaches 99 to 120 ({assumed / 120 - 1:+.0%} compared "
        "with its 16B model on one pod). Set `--utilisation` to the value of your model.\n"
    )
    show("TensorFlow on machines of 8 K80 and 10 Gb/s", "machines", tensorflow())
    steps = 90 * 1_281_167 / (32 * 256)
    size = 4 * 25.6e6
    predicted = network.all_reduce(ETHERNET, size, 32) - network.message(ETHERNET, size)
    published = (5 - 1.6) * 3600 / steps
    print(
        f"**AllReduce-SGD against SGP on 32 nodes and 10 Gb/s.** Over {steps:,.0f} steps, a step of "
        f"AllReduce-SGD took at least {published:.2f} s longer than one of SGP. The model predicts "
        f"{predicted:.2f} s, {published / predicted:.0f} times too little: it "
        "divides bytes by the line rate, of which TCP may reach a tenth, and knows no node that is slow.\n"
    )
    print(
        "**Killed processes.** Predicted are {:.0f} and {:.0f} s for ".format(*killed())
        + "[runs](studies.md#killed-processes) that took {} and {} s.".format(
            *(wall for _, wall in KILLED)
        )
    )


if __name__ == "__main__":
    main()
