"""Runs a config, a script or `jaxdist doctor --train` on TPUs that it creates with gcloud, and deletes them.

    python examples/tpu_vm.py --workdir gs://BUCKET/demo --name demo --zone europe-west4-b \\
        --accelerator v5litepod-8 --runtime v2-alpha-tpuv5-lite --dry-run

The work continues if your connection drops or your laptop sleeps, and the same command attaches to it again.
The script prints every command before running it. With --dry-run it only prints, and needs neither gcloud nor
an account. Read examples/tpu_vm.md first: it explains the costs and what was not tested.
The stages are in examples/tpu_launcher/pipeline.py.
"""

import argparse
import shlex
import sys

from tpu_launcher.checks import (
    check,
)
from tpu_launcher.files import (
    is_url,
)
from tpu_launcher.gcloud import StageFailed, note
from tpu_launcher.pipeline import (
    Pipeline,
    describe_what_is_left,
)

STAGES = ("create", "wait", "install", "data", "train", "fetch", "delete")
DEFAULT_CONFIG = "configs/digits_gossip.py"


def run_stages(pipeline: Pipeline) -> int:
    """Runs the chosen stages in order, and stops at the first failure; returns the exit code."""
    options = pipeline.options
    has_bucket_results = is_url(options.workdir) and not options.doctor
    stages = [
        ("create", pipeline.create, True),
        ("wait", pipeline.wait, True),
        ("stop", pipeline.stop, True),
        ("install", pipeline.install, True),
        ("data", pipeline.data, options.data),
        ("train", pipeline.train, True),
        ("fetch", pipeline.fetch_from_hosts, True),
        ("delete", pipeline.delete, True),
        # A download can take hours, for which nobody should pay for chips.
        ("fetch", pipeline.fetch_from_bucket, has_bucket_results),
    ]
    try:
        for name, run_stage, is_needed in stages:
            if name in options.stages and is_needed:
                note(name)
                run_stage()
        if "train" in options.stages:
            pipeline.close_job()
            if not ({"fetch", "delete"} & set(options.stages) or has_bucket_results):
                note("the next job may overwrite these results; get them with --stages fetch")
    except StageFailed as error:
        print(f"# {error}\n# {describe_what_is_left(pipeline)}", file=sys.stderr)
        return error.code
    except KeyboardInterrupt:
        print(
            "\n# A job that has started continues. The same command attaches to it,",
            file=sys.stderr,
        )
        print(f"# and --stages stop ends it. {describe_what_is_left(pipeline)}", file=sys.stderr)
        return 130
    return 0


def parse(arguments: list[str]) -> argparse.Namespace:
    """Parses the command line; `rest` gets the arguments after `--`."""
    parser = argparse.ArgumentParser(
        description=(__doc__ or "").splitlines()[0],
        epilog="Arguments after -- are passed to the config or the script: -- --workers 16",
    )
    tpu = parser.add_argument_group("the TPU")
    tpu.add_argument("--name", required=True, help="the name of the queued resource")
    tpu.add_argument("--zone", required=True, help="for example europe-west4-b")
    tpu.add_argument("--project", help="default: the project of gcloud")
    tpu.add_argument("--accelerator", required=True, help="for example v5litepod-8")
    tpu.add_argument("--runtime", required=True, help="for example v2-alpha-tpuv5-lite")
    tpu.add_argument("--slices", type=int, default=1, help="the number of such slices")
    tpu.add_argument("--spot", action="store_true", help="cheaper, but may be preempted")
    tpu.add_argument(
        "--valid-for", default="6h", help="how long the request may wait for chips (default: 6h)"
    )

    gcloud = parser.add_argument_group("further flags of gcloud; write them after =")
    flags = {"type": shlex.split, "action": "extend", "default": []}
    gcloud.add_argument("--create-flags", **flags, help="for example ='--reserved --network=mine'")
    gcloud.add_argument("--ssh-flags", **flags, help="for ssh and scp, for example =--internal-ip")
    gcloud.add_argument(
        "--track", choices=["alpha", "beta"], help="for flags that need gcloud alpha or beta"
    )

    program = parser.add_argument_group("what to run").add_mutually_exclusive_group()
    program.add_argument("--config", default=DEFAULT_CONFIG, help=f"default: {DEFAULT_CONFIG}")
    program.add_argument("--script", help="a Python script, such as examples/quickstart.py")
    program.add_argument("--doctor", action="store_true", help="run jaxdist doctor --train")

    files = parser.add_argument_group("what the hosts get")
    several = {"nargs": "+", "action": "extend", "default": []}
    files.add_argument("--data", **several, help="files or folders for the working directory")
    files.add_argument("--packages", **several, help="further packages for pip to install")
    files.add_argument("--python", default="3.14", help="the Python to install, 3.14 or newer")
    files.add_argument(
        "--hf-token", action="store_true", help="pass your token of Hugging Face on as HF_TOKEN"
    )

    parser.add_argument(
        "--workdir",
        help="the run's folder: gs://BUCKET/NAME, or, for a single host, a path on the VM (default for a "
        "config: runs/tpu). It is not passed to a script, but fetched after it.",
    )
    parser.add_argument(
        "--compilation-cache",
        help="a folder or gs:// URL for compiled programs (default: ~/jaxdist-compiled on each host)",
    )
    parser.add_argument("--output", default="runs", help="the local folder for the results")
    parser.add_argument(
        "--stages",
        nargs="+",
        choices=[*STAGES, "stop"],
        default=list(STAGES),
        help="default: all but stop, which makes a running job save and end",
    )
    parser.add_argument("--dry-run", action="store_true", help="only print the commands")

    cut = arguments.index("--") if "--" in arguments else len(arguments)
    options = parser.parse_args(arguments[:cut])
    options.rest = arguments[cut + 1 :]
    if options.workdir is None and not (options.script or options.doctor):
        options.workdir = "runs/tpu"
    return options


def main(arguments: list[str] | None = None) -> int:
    """Parses the command line, then prints and runs the stages."""
    options = parse(list(sys.argv[1:] if arguments is None else arguments))
    check(options)
    return run_stages(Pipeline(options))


if __name__ == "__main__":
    sys.exit(main())
