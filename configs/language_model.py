"""Pre-trains or fine-tunes a Llama-style language model on texts, chats or token shards.

    jaxdist train configs/language_model.py                     # a small model, offline, in about a minute
    jaxdist train configs/language_model.py --model HuggingFaceTB/SmolLM2-135M-Instruct --file chats.jsonl
    jaxdist train configs/language_model.py --tokens 'data/train_*.bin' --layers 12 --width 768 --context 1024
    jaxdist export runs/language_model --to tuned               # a folder that transformers opens

A new model is trained with Muon and DiLoCo, whose workers send one bit per parameter every four steps.
That is the recipe of docs/benchmarks.md: `--algorithm all_reduce` sends 85 times as much with two workers,
and 101 times with four, for a slightly lower loss. A pretrained model is tuned with AdamW and `all_reduce`.

`--model` needs the extra `pretrained`. A run records `tokens_per_second`, `mfu` and `test/perplexity`, and
writes `samples/text.txt`. docs/language_models.md shows LoRA, two sites, and two TPU slices.
"""

import math
from functools import partial
from pathlib import Path
from typing import Any, Literal

import jax
import jax.numpy as jnp
import optax
from optax.contrib import MuonDimensionNumbers

import jaxdist as jd

Method = Literal["all_reduce", "zero", "diloco", "streaming_diloco", "gossip"]
Inner = Literal["adamw", "muon"]
Compress = Literal["none", "int8", "int4", "sign", "sparse", "unbiased_int4"]
OUTER_RATE, OUTER_MOMENTUM, FRAGMENTS, STEPS = 0.7, 0.5, 2, 300
DEADLINE_SECONDS = 1800.0  # A slow site may need many minutes for the steps of a large model.
COMPRESSORS = {
    "none": None,
    "int8": jd.compress.int8(),
    "unbiased_int4": jd.compress.int4(),
    "int4": jd.compress.error_feedback(jd.compress.int4()),
    "sign": jd.compress.error_feedback(jd.compress.sign()),
    "sparse": jd.compress.error_feedback(jd.compress.chunked_top_k(32, chunk=256, bits=2)),
}


def experiment(
    *,
    file: tuple[str, ...] = (),
    tokens: tuple[str, ...] = (),
    weights: tuple[float, ...] = (),
    held_out: tuple[str, ...] = (),
    encoding: str | None = None,
    end_token: int | None = None,
    model: str | None = None,
    from_scratch: bool = False,
    lora: int = 0,
    layers: int | None = None,
    width: int | None = None,
    vocabulary: int | None = None,
    context: int | None = None,
    method: Method | None = None,
    workers: int = 2,
    fsdp: int = 1,
    period: int | None = None,
    fragments: int = FRAGMENTS,
    outer_momentum: float = OUTER_MOMENTUM,
    job: int = 0,
    jobs: int = 1,
    folder: str | None = None,
    batch_size: int = 4,
    accumulate: int = 1,
    bfloat16: bool = False,
    remat: bool = False,
    learning_rate: float | None = None,
    skip_spikes: bool = False,
    steps: int = STEPS,
    evaluate_every: int = 200,
    save_every: int = 200,
    test_windows: int = 32,
    peak_flops: float | None = None,
    seed: int = 0,
    inner: Inner | None = None,
    momentum: float = 0.9,
    outer_rate: float = OUTER_RATE,
    compress: Compress | None = None,
    warmup: float = 0.1,
    frozen_bfloat16: bool = False,
    remat_policy: Literal["nothing", "dots"] = "nothing",
    lora_alpha: float | None = None,
    lora_layers: tuple[str, ...] = (),
    adapter: str | None = None,
    epochs: float | None = None,
    column: tuple[str, ...] = (),
    chat_template: str | None = None,
    lora_tokens: tuple[str, ...] = (),
    delay: int = 1,
    merge: Literal["blend", "progress"] = "blend",
    route: Literal["gather", "exchange"] | None = None,
    wait_for_restart: bool = True,
    initial_sites: int | None = None,
    deadline_seconds: float = DEADLINE_SECONDS,
    quorum: int | None = None,
    min_sites: int | None = None,
    key_file: str | None = None,
    decay_to: float = 0.1,
    skip_bad_records: int = 0,
    epsilon: float | None = None,
    delta: float = 1e-5,
    clip_norm: float | None = None,
    ledger: str | None = None,
    total_epsilon: float | None = None,
    continue_from: str | None = None,
    continue_at: int | None = None,
    keep_every: int | None = None,
) -> jd.Experiment:
    """The experiment; its keywords are command-line options.

    Data options:
      file: texts or chats, as plain text, JSON, Parquet or a folder (default: the Python language reference)
      column: the field of the records with the text or the messages, or those of a question and its answer
      encoding: of --file (default: UTF-8)
      skip_bad_records: the most records that are skipped because they cannot be used
      tokens: patterns of token shards, instead of --file
      weights: one for each pattern of --tokens, to mix them (default: all shards are one data set)
      held_out: the files to evaluate on (default: a part of the training data)
      end_token: the token after each document (default: that of the model)
      context: the tokens of a row (default: 128, or 512 with --model)
      chat_template: plain, chatml, concatenated, a Jinja file, or a model's folder (default: that of --model)

    Model options:
      model: a name on Hugging Face, or a folder (default: a new model of --layers and --width)
      layers: of a new model (default: 2)
      width: of a new model, a multiple of 64 (default: 128)
      vocabulary: of a new model (default: 256 bytes, or 50,304 with --tokens)
      from_scratch: take only the architecture and the tokenizer of --model, and not its weights

    LoRA options:
      lora: train only LoRA matrices of this rank
      lora_alpha: LoRA's update is scaled by alpha / rank (default: twice the rank)
      lora_layers: the layers that get LoRA, such as q_proj v_proj (default: all dense layers of the blocks)
      lora_tokens: tokens whose embeddings LoRA trains too (default: a new closing token of --chat-template)
      adapter: the name or folder of a LoRA adapter for --model in PEFT's format, which is trained further
      frozen_bfloat16: keep the frozen weights of LoRA in bfloat16, which halves their memory

    Training options:
      steps: the number of steps
      epochs: the passes over the training data, instead of --steps
      batch_size: rows per worker and step
      learning_rate: the peak (default: 5e-5 to fine-tune, 1e-3 with --lora; to pre-train 1 / width with Muon,
        and 0.4 / width with AdamW)
      seed: of the parameters and the order of the data
      inner: the optimizer of a worker (default: muon to pre-train, except with zero; else adamw)
      momentum: of the inner optimizer
      warmup: the share of the steps in which the learning rate rises
      decay_to: the last learning rate, as a share of the peak
      skip_spikes: skip the steps at which the loss or the gradient spikes
      evaluate_every: the steps between two evaluations
      save_every: the steps between two checkpoints
      test_windows: the held-out rows to evaluate
      peak_flops: the FLOP/s of one device, for the MFU (default: known for TPUs and common GPUs)
      keep_every: also keep the checkpoints of the multiples of this step, to go back to

    Algorithm options:
      method: the algorithm; zero is ZeRO-1 (default: diloco to pre-train or with --sites, else all_reduce)
      workers: the workers of all sites; each has a copy of the model
      period: the local steps between two outer steps of DiLoCo (default: 4 to pre-train on one site, else 20)
      fragments: the parts in which streaming DiLoCo sends the model
      delay: the steps for which a fragment of streaming DiLoCo travels while training continues
      merge: progress keeps the steps taken during --delay; blend averages the local and the outer model
      compress: the messages of DiLoCo; int4, sign and sparse have error feedback (default: sign to pre-train
        on one site, else none)
      outer_rate: the learning rate of DiLoCo's outer optimizer
      outer_momentum: of DiLoCo; its paper has 0.9, for runs of hundreds of outer steps

    Memory options:
      fsdp: the devices over which each worker is spread
      accumulate: the microbatches of a step
      bfloat16: compute in bfloat16; the weights stay float32
      remat: activation checkpointing, which saves memory
      remat_policy: what activation checkpointing keeps; dots keeps the matrix products, and implies --remat

    Site options:
      job: the number of this site, from 0
      jobs: the number of sites, each of which trains on all of its own files
      folder: the folder or bucket through which the sites exchange their updates
      key_file: the key that encrypts the messages of the sites, from `jaxdist key` (default: $JAXDIST_KEY)
      min_sites: no outer step has fewer sites (default: 1)
      quorum: the number of sites that an outer step waits for (default: all)
      deadline_seconds: how long a site waits for another at an outer step
      wait_for_restart: whether the sites wait for one that has died, up to --deadline-seconds
      initial_sites: the sites that begin the training; the others may join later (default: all)
      route: with gather a site reads all messages; with exchange it averages one slice of each (default:
        exchange where it saves bytes, without --compress)
      continue_from: the workdir of this site in an earlier training, which this one continues
      continue_at: the step of that training with which all sites begin, also new ones

    Privacy options:
      epsilon: protect each chat by differential privacy, and spend this much (docs/differential_privacy.md)
      delta: of that guarantee; it has to be below one over the number of chats
      clip_norm: the norm to which the gradient of each chat is clipped (default: 1)
      ledger: the file that counts what all trainings have spent on these chats
      total_epsilon: what all trainings in the ledger may spend together (default: the ledger's limit)
    """
    privacy = jd.DPSGD.from_options(
        epsilon, delta, clip_norm=clip_norm, ledger=ledger, total_epsilon=total_epsilon
    )
    if privacy is not None and ledger is None:
        check_public_weights(model, adapter)
    has_lora, is_random = bool(lora or adapter), model is None or from_scratch
    lora_options = {
        "--frozen-bfloat16": frozen_bfloat16,
        "--lora-alpha": lora_alpha is not None,
        "--lora-layers": bool(lora_layers),
    }
    check_epochs(epochs, steps, jobs)
    check_lora(lora, adapter, given(lora_options), is_random=is_random)
    is_new = is_random and not has_lora
    frozen_dtype = "bfloat16" if frozen_bfloat16 else None
    diloco_options = {
        "--period": period is not None,
        "--compress": compress not in (None, "none"),
        "--outer-rate": outer_rate != OUTER_RATE,
        "--outer-momentum": outer_momentum != OUTER_MOMENTUM,
    }
    method, inner, period, compress = recipe(
        method,
        inner,
        period,
        compress,
        is_new=is_new,
        has_sites=jobs > 1 or bool(continue_from),
        workers=workers,
    )
    streaming_options = {
        "--fragments": fragments != FRAGMENTS,
        "--delay": delay != 1,
        "--merge": merge != "blend",
    }
    reject_unused(method, given(diloco_options), given(streaming_options))
    if method == "streaming_diloco" and 0 < period <= delay:
        raise jd.Refused(
            f"--delay {delay} with --period {period}: a fragment must arrive before it is sent again; "
            f"write --period {delay + 1}, or a shorter delay"
        )
    joint = site(
        job,
        jobs,
        folder,
        COMPRESSORS[compress],
        route=route,
        wait_for_restart=wait_for_restart,
        initial_sites=initial_sites,
        deadline_seconds=deadline_seconds,
        quorum=quorum,
        min_sites=min_sites,
        key_file=key_file,
        continue_from=continue_from,
        continue_at=continue_at,
    )
    check_optimizers(warmup, decay_to, momentum, outer_momentum, outer_rate)
    if has_lora and inner == "muon":
        raise jd.Refused("--inner muon does not train LoRA matrices: write --inner adamw")
    context = context if context is not None else 512 if model else 128
    if model is None:
        network = new_model(layers, width, vocabulary, tokens, context)
        params = tokenizer = None
    elif (layers, width, vocabulary) != (None, None, None):
        raise jd.Refused("--model has its own sizes: leave out --layers, --width and --vocabulary")
    else:
        network, params, tokenizer = loaded(
            model,
            max(1, workers // jobs),
            fsdp,
            dtype=frozen_dtype or "float32",
            adapter=adapter,
            weights=jd.models.needs_weights() and not from_scratch,
        )
        params = None if from_scratch else params
    if weights and not len(weights) == len(tokens) == len({*tokens}):
        expected = "one for each pattern of --tokens"
        raise jd.Refused(f"--weights has {len(weights)} numbers: expected {expected}")
    task = jd.tasks.text(
        workers,
        model=network.clone(
            dtype=jnp.bfloat16 if bfloat16 else None, remat=remat, remat_policy=remat_policy
        ),
        params=params,
        tokenizer=tokenizer,
        file=[*file] or None,
        tokens=dict(zip(tokens, weights, strict=True)) if weights else [*tokens] or None,
        held_out=[*held_out] or None,
        encoding=encoding,
        end_token=end_token,
        context=context,
        lora_rank=lora,
        lora_alpha=lora_alpha,
        lora_layers=lora_layers or None,
        base_model=None if is_random else network.name_or_path if model == adapter else model,
        frozen_dtype=frozen_dtype,
        test_windows=test_windows,
        batch_size=batch_size,
        sites=jobs,
        seed=seed,
        column=column or None,
        chat_template=chat_template,
        lora_tokens=lora_tokens or None,
        skip_bad_records=skip_bad_records,
        private=privacy is not None,
    )
    if epochs is not None:
        multiple = max(1, period) if method.endswith("diloco") else 1
        steps = multiple * max(1, math.ceil(round(epochs * max(task.epoch_steps) / multiple, 9)))
    if has_lora and is_random:
        task = task._replace(
            read=[*task.read, "the frozen weights are random: this run only tests speed"]
        )
    default = 1e-3 if has_lora else 5e-5
    if is_new:
        default = (1.0 if inner == "muon" else 0.4) / network.width
    peak = default if learning_rate is None else learning_rate
    schedule = optax.warmup_cosine_decay_schedule(
        0.0, peak, int(warmup * steps), max(1, steps), peak / (1 / decay_to) if decay_to else 0.0
    )
    local = optax.chain(optax.clip_by_global_norm(1.0), optimizer(inner, schedule, momentum))
    local = jd.skip_spikes(local) if skip_spikes else local
    outer = optax.sgd(outer_rate, momentum=outer_momentum, nesterov=True)
    parts = jd.layers("lora/blocks" if has_lora else "blocks", fragments, spread=True)
    streaming = partial(
        jd.streaming_diloco,
        fragments=parts,
        delay=delay,
        **({"blend": 0.5} if merge == "blend" else {"merge": merge}),
    )
    compressor = None if joint else COMPRESSORS[compress]  # a site compresses what it writes
    return jd.Experiment(
        algorithm=algorithm(
            method, local, outer, streaming, compressor, workers=workers, period=period, steps=steps
        ),
        task=task,
        steps=steps,
        workers=workers,
        seed=seed,
        evaluate_every=evaluate_every,
        save_every=save_every,
        keep=jd.checkpoint.Keep(newest=1, every=keep_every),
        schedules={"learning_rate": schedule},
        execution=execution(fsdp, accumulate),
        joint=joint,
        peak_flops=peak_flops,
        privacy=privacy,
    )


def recipe(
    method: Method | None,
    inner: Inner | None,
    period: int | None,
    compress: Compress | None,
    *,
    is_new: bool,
    has_sites: bool,
    workers: int,
) -> tuple[Method, Inner, int, Compress]:
    """Fills in the defaults of four options, and rejects those that do not go together."""
    method = method or ("diloco" if has_sites or (is_new and workers > 1) else "all_reduce")
    inner = inner or ("muon" if is_new and method != "zero" else "adamw")
    # An exchange through a bucket takes seconds, so sites need a longer period.
    is_tuned = is_new and method.endswith("diloco") and not has_sites
    compress = compress or ("sign" if is_tuned else "none")
    if has_sites and not method.endswith("diloco"):
        raise jd.Refused(f"{method} with --sites: sites use DiLoCo; write --algorithm diloco")
    if (method, inner) == ("zero", "muon"):
        raise jd.Refused(
            "--algorithm zero splits the matrices that Muon needs whole: write --inner adamw"
        )
    return method, inner, period if period is not None else 4 if is_tuned else 20, compress


def given(options: dict[str, bool]) -> list[str]:
    """The names of the options that the user has given."""
    return [name for name, is_given in options.items() if is_given]


def reject_unused(method: Method, diloco_options: list[str], streaming: list[str]) -> None:
    """Rejects the options that the user has given and that the method would ignore."""
    if diloco_options and not method.endswith("diloco"):
        raise jd.Refused(f"{diloco_options[0]} is for DiLoCo, not {method}: use --algorithm diloco")
    if streaming and method != "streaming_diloco":
        raise jd.Refused(
            f"{streaming[0]} is for streaming DiLoCo: use --algorithm streaming_diloco"
        )


def check_public_weights(*folders: str | None) -> None:
    """Rejects the export of a private run, whose epsilon a run without a ledger would leave out."""
    for folder in filter(None, folders):
        if Path(folder, "differential_privacy.txt").expanduser().exists():
            raise jd.Refused(
                f"{folder} has already spent privacy, which a new statement would leave out: resume that run "
                "with more --steps and a larger --epsilon, or name its --ledger; if it was trained on other "
                "people's chats, name a new --ledger"
            )


def check_lora(rank: int, adapter: str | None, options: list[str], *, is_random: bool) -> None:
    """Rejects options of LoRA that would be ignored, and LoRA without a model to adapt."""
    if options and not (rank or adapter):
        raise jd.Refused(f"{options[0]} is for LoRA: write --lora 8")
    if adapter and (rank or {*options} - {"--frozen-bfloat16"}):
        raise jd.Refused(
            "--adapter has its own settings: leave out --lora, --lora-alpha and --lora-layers"
        )
    # Random weights in bfloat16 show the memory and the speed of a large model without its files.
    if is_random and (adapter or (rank and "--frozen-bfloat16" not in options)):
        option = f"--adapter {adapter}" if adapter else f"--lora {rank}"
        fix = "write --model, without --from-scratch"
        raise jd.Refused(f"{option} needs pretrained weights: {fix}")


def check_epochs(epochs: float | None, steps: int, jobs: int) -> None:
    """Rejects a number of epochs that does not determine the steps."""
    if epochs is None:
        return
    if not 0 < epochs < 1e9:
        raise jd.Refused(f"--epochs {epochs}: expected a positive number; write --epochs 3")
    if steps != STEPS:
        raise jd.Refused(f"--epochs {epochs:g} and --steps {steps}: expected one of them")
    if jobs > 1:
        raise jd.Refused(
            "--epochs with --sites: all sites need the same number of steps; write --steps"
        )


def check_optimizers(
    warmup: float, decay_to: float, momentum: float, outer_momentum: float, outer_rate: float
) -> None:
    """Rejects settings of the optimizers that cannot train."""
    if not 0 <= warmup < 1:
        raise jd.Refused(f"--warmup {warmup}: expected a share of the steps; write --warmup 0.1")
    shares = {"--decay-to": decay_to, "--momentum": momentum, "--outer-momentum": outer_momentum}
    for option, value in shares.items():
        if not 0 <= value < 1:
            raise jd.Refused(f"{option} {value}: expected at least 0 and less than 1")
    if not 0 < outer_rate < float("inf"):
        raise jd.Refused(f"--outer-rate {outer_rate}: expected a positive number")


def new_model(
    layers: int | None, width: int | None, vocabulary: int | None, tokens: Any, context: int
) -> jd.models.Llama:
    """A model with the proportions of Llama: two query heads for each key head."""
    width = 128 if width is None else width
    if width < 64 or width % 64:
        raise jd.Refused(f"--width {width}: expected a multiple of 64; write --width 128")
    heads = width // (32 if width % 128 or width < 256 else 64)
    return jd.models.Llama(
        vocabulary=vocabulary if vocabulary is not None else 50304 if tokens else 256,
        context=context,
        layers=2 if layers is None else layers,
        heads=heads,
        kv_heads=heads // 2,
        width=width,
        hidden=3 * width,
        rope_base=10_000.0,
    )


def loaded(name: str, workers: int, fsdp: int, **options: Any) -> tuple[Any, Any, Any]:
    """A model, its weights and its tokenizer; with `fsdp` each device reads only its part of the weights."""
    mesh = None
    if options["weights"] and 1 < fsdp <= jax.device_count():  # the mesh that the run will have
        rows = max(n for n in range(1, jax.device_count() // fsdp + 1) if workers % n == 0)
        mesh = jd.make_mesh((rows, fsdp), ("worker", "fsdp"))
    model, params, tokenizer, *_ = jd.models.load_pretrained(name, mesh=mesh, **options)
    if not isinstance(model, jd.models.Llama | jd.models.GPT):
        raise jd.Refused(f"--model {name} is not a language model")
    return model, params, tokenizer


def optimizer(
    name: Inner, schedule: optax.Schedule, momentum: float
) -> optax.GradientTransformation:
    """The optimizer of a worker."""
    if name == "adamw":
        return optax.adamw(schedule, b1=momentum, b2=0.95, weight_decay=0.1, mask=matrices)
    return optax.contrib.muon(
        schedule,
        beta=momentum,
        weight_decay=0.1,
        adam_b1=momentum,
        adam_b2=0.95,
        muon_weight_dimension_numbers=muon_axes,
        consistent_rms=0.2,  # makes its updates as large as those of Adam
    )


def muon_axes(params: Any) -> Any:
    """The axes of each kernel of the blocks, for Muon. All other arrays get None, and so Adam."""

    def axes(path: Any, array: Any) -> MuonDimensionNumbers | None:
        if (path[0].key, path[-1].key) != ("blocks", "kernel"):
            return None
        inputs = (1, 2) if path[-2].key == "attention_out" else (1,)  # axis 0 has the layers
        return MuonDimensionNumbers(inputs, tuple(range(1 + len(inputs), array.ndim)))

    return jax.tree.map_with_path(axes, params)


def matrices(params: Any) -> Any:
    """The mask of weight decay, which leaves out the scales of norms and the biases."""
    return jax.tree.map_with_path(lambda path, _: path[-1].key not in ("scale", "bias"), params)


def algorithm(
    method: Method,
    inner: Any,
    outer: Any,
    streaming: Any,
    compressor: Any,
    *,
    workers: int,
    period: int,
    steps: int,
) -> jd.Algorithm:
    """The distributed algorithm of a method."""
    if method.endswith("diloco") and period > 0 and steps % period:
        raise jd.Refused(
            f"--steps {steps} is not a multiple of --period {period}, so the last steps would not reach the "
            f"model; write --steps {-(-steps // period) * period}"
        )
    return {
        "all_reduce": lambda: jd.all_reduce(inner),
        "zero": lambda: jd.sharded_all_reduce(inner),
        "diloco": lambda: jd.diloco(inner, outer, period=period, compressor=compressor),
        "streaming_diloco": lambda: streaming(inner, outer, period=period, compressor=compressor),
        "gossip": lambda: jd.gossip(inner, jd.topology.ring(workers)),
    }[method]()


def execution(fsdp: int, accumulate: int) -> jd.Execution:
    """How a worker computes its gradient."""
    if fsdp == 1:
        return jd.Execution(accumulate=accumulate)
    sharding = jd.models.gpt_sharding(fsdp=fsdp)
    return jd.Execution(accumulate=accumulate, model_axes=(("fsdp", fsdp),), sharding=sharding)


def site(
    job: int, jobs: int, folder: str | None, compressor: Any, **options: Any
) -> jd.Joint | None:
    """The place of this run among several sites; None if it is alone."""
    if (job, jobs, folder) == (0, 1, None):
        defaults = {"wait_for_restart": True, "deadline_seconds": DEADLINE_SECONDS}
        if unused := given({name: x != defaults.get(name) for name, x in options.items()}):
            option = unused[0].replace("_", "-").replace("wait", "no-wait")
            raise jd.Refused(f"--{option} is for sites: write --site 0 --sites 2 --folder FOLDER")
        return None
    if folder is None or (jobs < 2 and not options["continue_from"]):
        raise jd.Refused(
            "a site needs all three options: write --site 0 --sites 2 --folder FOLDER_OR_BUCKET"
        )
    return jd.Joint(folder, site=job, sites=jobs, compressor=compressor, **options)
