"""The page of the files in a run folder and of the metrics that a run records."""

from docstrings import table

FILES = {
    "experiment.json": "The record of the run: the options, text and imports of the config, package "
    "versions, devices, and whether each metric is better high or low. It also has the "
    "[fingerprint](resuming.md#what-is-compared) of what the run computes, and the steps at "
    "which that has changed, and the warnings of the run. It is signed, and it has digests in "
    "place of your home folder and working directory.",
    "experiment.first-release.json": "The record as the first release wrote it, if a later release has "
    "resumed the run.",
    "config.py.txt": "A copy of the config, for reading. It is never executed.",
    "config.N.py.txt": "The earlier texts of a config that was edited without affecting the run.",
    "metrics.jsonl": "The [metrics](#metrics), as one JSON object per step. During a long evaluation, the "
    "line of its step waits in `metrics.jsonl.held`.",
    "checkpoints/": "The newest two checkpoints (see `keep` in `jd.Experiment`), each in a folder named by "
    "its step, with checksums and the running totals of the metrics.",
    "model/": "What `jd.load_model` needs in addition to a checkpoint. If arrays have changed their role "
    "after step N, `until_N/` has the same for the checkpoints up to that step.",
    "frozen/": "Parameters that never change (see `frozen` in `jd.tasks.Task`).",
    "run.png": "Plots of the loss and the metrics, drawn at the end of the run.",
    "samples/": "The files that the task's `samples` function makes at the end.",
    "quality/": "The task's report on the quality of the model, as text and a plot.",
    "events/": "TensorBoard events, if tensorboardX is installed.",
    "wandb/": "The files of `jd.writers.wandb`.",
    "profile/": "The trace of the JAX profiler, if the experiment sets `profile`.",
    "compiled/": "Compiled programs, which make a restart faster.",
    "lock": "Held by the process that writes to the folder.",
    "status/": "The status of each process (`0.json`, `1.json`, ...) and the log of the supervisor "
    "(`supervisor.jsonl`). `jaxdist status` reads them.",
    "error.json": "The error that ended the last attempt of a run with several processes. The next attempt "
    "removes it.",
    "errors/": "The newest twenty tracebacks of unexpected errors.",
    "privacy.json": "With `jd.DPSGD`: the epsilon spent and the noise, for `jaxdist status`.",
    "joint.json": "With `jd.Joint`: the cross-site training that this run belongs to.",
    "joint_folder.txt": "With `jd.Joint`: the folder that the sites share, for `jaxdist status`.",
    "joint_key_file.txt": "With `jd.Joint(key_file=...)`: the path of that file, for `jaxdist status`. "
    "The key itself is never recorded.",
    "joint_rounds/": "With `jd.Joint(members_file=...)`: the signed records for `jaxdist verify`.",
    "joint_inputs.json": "With `jd.Joint`: the summaries of all sites, to which its inputs are fitted.",
}
EVERY, EVALUATION, CLOCK = "every step", "evaluations", "with a simulated clock"
OUTER = "outer steps of `jd.Joint`"
QUORUM = f"{OUTER} with `quorum` or `round_seconds`"
# By name: when a metric is recorded, and its meaning.
METRICS = {
    "step": (EVERY, "The number of completed steps."),
    "loss": (EVERY, "The training loss, averaged over the active workers."),
    "seconds": (EVERY, "The wall time so far, including earlier starts of the run."),
    "bytes_sent": (f"{EVERY}, if known", "The bytes that each worker has sent so far."),
    "gradient_norm": (EVERY, "The L2 norm of the gradient."),
    "parameter_norm": (f"{EVERY}, with `parameter_norms`", "The L2 norm of the trained weights."),
    "update_norm": (f"{EVERY}, with `parameter_norms`", "The L2 norm of their change in the step."),
    "learning_rate": (
        f"{EVERY}, if known",
        "Recorded for an optimizer made with `optax.inject_hyperparams`, or through `schedules`.",
    ),
    "loss_scale": (
        f"{EVERY}, with float16",
        "The loss scale of the step, averaged over the workers.",
    ),
    "overflows": (
        f"{EVERY}, with float16",
        "The steps that a worker has skipped so far, on average.",
    ),
    "NAME": (
        EVERY,
        "A scalar that the loss function or the algorithm reports. If the loss function uses a reserved "
        "name, it is recorded as `aux.NAME`.",
    ),
    "examples_per_second": ("reports", "The recent throughput, including evaluations and saves."),
    "tokens_per_second": ("reports", "The same in tokens, padding included, for a language model."),
    "mfu": ("reports", "The model FLOPs utilization, if the peak rate of the chip is known."),
    "EVALUATION/METRIC": (EVALUATION, "A metric of the global model, for example `test/accuracy`."),
    "EVALUATION/worst_METRIC": (EVALUATION, "The same metric for the worst worker's model."),
    "consensus_distance": (
        EVALUATION,
        "How far the parameters of the workers are from each other.",
    ),
    "epsilon": (f"{EVALUATION}, with `jd.DPSGD`", "The epsilon that this training has spent."),
    "non_finite_gradients": (
        f"{EVERY}, with `jd.DPSGD`",
        "The share of the sampled records with a NaN or an infinity in their gradient, which counts as zero.",
    ),
    "simulated_seconds": (CLOCK, "The simulated time so far."),
    "waiting_seconds": (
        CLOCK,
        "The simulated time that a worker has waited for others, on average.",
    ),
    "exchange_seconds": (CLOCK, "The simulated time of communication beyond that of the gradient."),
    "outer_jobs": (OUTER, "The number of sites that took part."),
    "outer_bytes_written": (OUTER, "The size of the arrays that this site sent in this round."),
    "outer_bytes_read": (OUTER, "The size of the arrays that it received in this round."),
    "outer_seconds": (OUTER, "The duration for which training stood still for the outer step."),
    "outer_waiting_seconds": (OUTER, "The part of that duration spent waiting for other sites."),
    "outer_local_steps": (QUORUM, "The number of local steps that this site took."),
    "outer_share": (
        QUORUM,
        "The weight that this site's updates have got since its previous outer step, late ones included.",
    ),
}


def page() -> str:
    """The text of run_folder.md."""
    files = [[f"`{name}`", text] for name, text in FILES.items()]
    metrics = [[f"`{name}`", *texts] for name, texts in METRICS.items()]
    return f"""# Run folder and metrics

`jaxdist train` writes everything about a run to one folder: `runs/CONFIG`, or the one given with `--workdir`.

## Files

A file exists only if the run uses the feature that writes it.

{table(["path", "contents"], files)}

If the folder is in object storage (`gs://`, `s3://`), then `events/`, `wandb/`, `profile/` and `error.json`
are not written. `status/` and `compiled/` stay on the host of the processes, and the lock also shows what
process 0 is doing. Metrics are uploaded at each save. While a run trains, or after it was killed, the files
in `metrics.jsonl.parts/` continue `metrics.jsonl`.

Before you publish a run, remove `status/`, `errors/`, `events/` and `compiled/`, because they may name hosts
and files.

## Passwords and tokens

The record, the copy of the config, reports and writers of metrics have `<secret>` in place of a password, a
token or a signature in a URL. The same holds for the value of an option whose name ends in `password`,
`secret`, `token`, `auth` or `api_key`, or in `_key` if it is a long random text. A tokenizer's `eos_token`
and the like are no secrets. A run therefore resumes with a new token.

Commands such as `jaxdist eval` call the config again. They read a secret that was given as `--hf-token` from
the environment variable `JAXDIST_SECRET_HF_TOKEN`.

## Metrics

Each line of `metrics.jsonl` is a JSON object whose values are numbers.
`pandas.read_json("metrics.jsonl", lines=True)` reads the file as a table.

{table(["metric", "recorded at", "meaning"], metrics)}
"""
