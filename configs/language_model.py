"""Pre-trains or fine-tunes a Llama-style language model on texts, chats or token shards.

    jaxdist train configs/language_model.py                     # a small model, offline, in about a minute
    jaxdist train configs/language_model.py --model HuggingFaceTB/SmolLM2-135M-Instruct --file chats.jsonl
    jaxdist train configs/language_model.py --tokens 'data/train_*.bin' --layers 12 --width 768 --context 1024
    jaxdist export runs/language_model --to tuned               # a folder that transformers opens

`--model` needs the extra `pretrained`. A run records `tokens_per_second`, `mfu` and `test/perplexity`, and
writes `samples/text.txt`. docs/language_models.md shows LoRA, two sites, and two TPU slices.
"""

from typing import Any, Literal

import jax
import jax.numpy as jnp
import optax

import jaxdist as jd

Method = Literal["all_reduce", "zero", "diloco", "streaming_diloco", "gossip"]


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
    period: int = 20,
    fragments: int = 2,
    outer_momentum: float = 0.5,
    job: int = 0,
    jobs: int = 1,
    folder: str | None = None,
    batch_size: int = 4,
    accumulate: int = 1,
    bfloat16: bool = False,
    remat: bool = False,
    learning_rate: float | None = None,
    skip_spikes: bool = False,
    steps: int = 300,
    evaluate_every: int = 200,
    save_every: int = 200,
    test_windows: int = 32,
    peak_flops: float | None = None,
    seed: int = 0,
) -> jd.Experiment:
    """The experiment; its keywords are command-line options.

    Args:
      file: texts, or chats in .jsonl files (default: the Python language reference)
      tokens: patterns of token shards, instead of --file
      weights: one for each pattern of --tokens, to mix them (default: all shards are one data set)
      held_out: the files to evaluate on (default: a part of the training data)
      encoding: of --file (default: UTF-8)
      end_token: the token between two documents (default: that of the model)
      model: a name on Hugging Face, or a folder (default: a new model of --layers and --width)
      from_scratch: take only the architecture and the tokenizer of --model, and not its weights
      lora: train only LoRA matrices of this rank
      layers: of a new model (default: 2)
      width: of a new model, a multiple of 64 (default: 128)
      vocabulary: of a new model (default: 256 bytes, or 50,304 with --tokens)
      context: the tokens of a row (default: 128, or 512 with --model)
      method: the algorithm; zero is ZeRO-1 (default: all_reduce, or diloco with --jobs)
      workers: the workers of all sites; each has a copy of the model
      fsdp: the devices over which each worker is spread
      period: the local steps between two outer steps of DiLoCo
      fragments: the parts in which streaming DiLoCo sends the model
      outer_momentum: of DiLoCo; its paper has 0.9, for runs of hundreds of outer steps
      job: the number of this site, from 0
      jobs: the number of sites, each of which trains on all of its own files
      folder: the folder or bucket through which the sites exchange their updates
      batch_size: rows per worker and step
      accumulate: the microbatches of a step
      bfloat16: compute in bfloat16; the weights stay float32
      remat: activation checkpointing, which saves memory
      learning_rate: the peak (default: 5e-5 to fine-tune, 1e-3 with --lora, 0.4 / width from scratch)
      skip_spikes: skip the steps at which the loss or the gradient spikes
      steps: the number of steps
      evaluate_every: the steps between two evaluations
      save_every: the steps between two checkpoints
      test_windows: the held-out rows to evaluate
      peak_flops: the FLOP/s of one device, for the MFU (default: known for TPUs and common GPUs)
      seed: of the parameters and the order of the data
    """
    joint = site(job, jobs, folder)
    method = method or ("diloco" if joint else "all_reduce")
    if joint and method != "diloco":
        raise jd.Refused(f"--method {method} with --jobs: sites use DiLoCo; write --method diloco")
    context = context if context is not None else 512 if model else 128
    if model is None:
        network, params, tokenizer = (
            new_model(layers, width, vocabulary, tokens, context),
            None,
            None,
        )
    elif (layers, width, vocabulary) != (None, None, None):
        raise jd.Refused("--model has its own sizes: leave out --layers, --width and --vocabulary")
    else:
        network, params, tokenizer = loaded(model, max(1, workers // jobs), fsdp)
        params = None if from_scratch else params
    if lora and params is None:
        raise jd.Refused(
            f"--lora {lora} needs pretrained weights: write --model, without --from-scratch"
        )
    if weights and not len(weights) == len(tokens) == len({*tokens}):
        raise jd.Refused(
            f"--weights has {len(weights)} numbers: expected one for each pattern of --tokens"
        )
    task = jd.tasks.text(
        workers,
        model=network.clone(dtype=jnp.bfloat16 if bfloat16 else None, remat=remat),
        params=params,
        tokenizer=tokenizer,
        file=[*file] or None,
        tokens=dict(zip(tokens, weights, strict=True)) if weights else [*tokens] or None,
        held_out=[*held_out] or None,
        encoding=encoding,
        end_token=end_token,
        context=context,
        lora_rank=lora,
        test_windows=test_windows,
        batch_size=batch_size,
        sites=jobs,
        seed=seed,
    )
    default = 0.4 / network.width if params is None else 1e-3 if lora else 5e-5
    peak = default if learning_rate is None else learning_rate
    schedule = optax.warmup_cosine_decay_schedule(0.0, peak, steps // 10, max(1, steps), peak / 10)
    inner = optax.chain(
        optax.clip_by_global_norm(1.0),
        optax.adamw(schedule, b2=0.95, weight_decay=0.1, mask=matrices),
    )
    inner = jd.skip_spikes(inner) if skip_spikes else inner
    outer = optax.sgd(0.7, momentum=outer_momentum, nesterov=True)
    parts = jd.layers("lora/blocks" if lora else "blocks", fragments, spread=True)
    return jd.Experiment(
        algorithm=algorithm(
            method, inner, outer, parts, workers=workers, period=period, steps=steps
        ),
        task=task,
        steps=steps,
        workers=workers,
        seed=seed,
        evaluate_every=evaluate_every,
        save_every=save_every,
        keep=jd.checkpoint.Keep(newest=1),
        schedules={"learning_rate": schedule},
        execution=execution(fsdp, accumulate),
        joint=joint,
        peak_flops=peak_flops,
    )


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


def loaded(name: str, workers: int, fsdp: int) -> tuple[Any, Any, Any]:
    """A model, its weights and its tokenizer; with `fsdp` each device reads only its part of the weights."""
    mesh = None
    if 1 < fsdp <= jax.device_count():  # the mesh that the run will have
        rows = max(n for n in range(1, jax.device_count() // fsdp + 1) if workers % n == 0)
        mesh = jd.make_mesh((rows, fsdp), ("worker", "fsdp"))
    model, params, tokenizer, *_ = jd.models.load_pretrained(name, mesh=mesh)
    if not isinstance(model, jd.models.Llama | jd.models.GPT):
        raise jd.Refused(f"--model {name} is not a language model")
    return model, params, tokenizer


def matrices(params: Any) -> Any:
    """The mask of weight decay, which leaves out the scales of norms and the biases."""
    return jax.tree.map_with_path(lambda path, _: path[-1].key not in ("scale", "bias"), params)


def algorithm(
    method: Method, inner: Any, outer: Any, parts: Any, *, workers: int, period: int, steps: int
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
        "diloco": lambda: jd.diloco(inner, outer, period=period),
        "streaming_diloco": lambda: jd.streaming_diloco(
            inner, outer, period=period, fragments=parts, delay=1, blend=0.5
        ),
        "gossip": lambda: jd.gossip(inner, jd.topology.ring(workers)),
    }[method]()


def execution(fsdp: int, accumulate: int) -> jd.Execution:
    """How a worker computes its gradient."""
    if fsdp == 1:
        return jd.Execution(accumulate=accumulate)
    sharding = jd.models.gpt_sharding(fsdp=fsdp)
    return jd.Execution(accumulate=accumulate, model_axes=(("fsdp", fsdp),), sharding=sharding)


def site(job: int, jobs: int, folder: str | None) -> jd.Joint | None:
    """The place of this run among several sites; None if it is alone."""
    if (job, jobs, folder) == (0, 1, None):
        return None
    if folder is None or jobs < 2:
        raise jd.Refused(
            "a site needs all three options: write --job 0 --jobs 2 --folder FOLDER_OR_BUCKET"
        )
    # The slower site may need many minutes for the local steps of a large model.
    return jd.Joint(folder, job=job, jobs=jobs, deadline_seconds=1800.0)
