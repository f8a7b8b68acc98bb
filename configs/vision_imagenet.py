"""Eight workers learn ImageNet with ResNet-50 in bfloat16: the mean of all gradients in every step.

    jaxdist train configs/vision_imagenet.py
    jaxdist train configs/vision_imagenet.py --data-dir gs://BUCKET/tensorflow_datasets --streaming

ImageNet must be prepared once: 1,281,167 photographs, 155 GB. Its license does not allow an automatic
download: `jaxdist data prepare` says which files to download by hand. This needs TensorFlow, training does
not:

    pip install -c constraints.txt '.[prepare]'
    jaxdist data prepare imagenet2012

Learning rate, warm-up (5 of 90 epochs) and weight decay are those of Goyal et al., arXiv:1706.02677. The
cosine is that of Loshchilov and Hutter, arXiv:1608.03983. Norms and biases do not decay. The loss is computed
in bfloat16; parameters and their updates are float32.
Accuracy and time are not measured. The tests run this config on a few synthetic photographs.
"""

import jax
import jax.numpy as jnp
import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 8,
    learning_rate: float = 0.1,
    batch_size: int = 128,
    epochs: int = 90,
    side: int = 224,
    train: str = "train",
    test: str = "validation",
    seed: int = 0,
    data_dir: str | None = None,
    streaming: bool = False,
) -> jd.Experiment:
    """Eight workers learn ImageNet with ResNet-50 in bfloat16: the mean of all gradients in every step.

    The learning rate is that of 256 images.

    Args:
      workers: the number of workers, each with its own part of the data
      learning_rate: the peak of the learning rate for a global batch of 256; it grows with the batch
      batch_size: the examples per worker and step
      epochs: the passes over the training data
      side: the side in pixels to which images are resized
      train: the training split, in the syntax of TFDS
      test: the test split, in the syntax of TFDS
      seed: the seed of the initial model and of the batches
      data_dir: the folder or URL of the data sets (default: TFDS_DATA_DIR, or ~/tensorflow_datasets)
      streaming: fetch only the shards that each host needs next, in another order
    """
    task = jd.tasks.photographs(
        workers,
        name="tfds:imagenet2012",
        model=jd.models.ResNet(blocks=(3, 4, 6, 3), bottleneck=True),
        side=side,
        batch_size=batch_size,
        seed=seed,
        train=train,
        test=test,
        data_dir=data_dir,
        streaming=streaming,
    )
    epoch = len(task.stream.source) // (workers * batch_size)
    steps = epochs * epoch
    peak = learning_rate * workers * batch_size / 256
    schedule = optax.warmup_cosine_decay_schedule(0, peak, steps // 18, steps)
    rule = optax.chain(
        optax.add_decayed_weights(1e-4, lambda params: jax.tree.map(lambda x: x.ndim > 1, params)),
        optax.sgd(schedule, momentum=0.9, nesterov=True),
    )
    return jd.Experiment(
        algorithm=jd.all_reduce(rule),
        task=task,
        steps=steps,
        workers=workers,
        seed=seed,
        evaluate_every=epoch,
        save_every=epoch,
        schedules={"learning_rate": schedule},
        execution=jd.Execution(compute_dtype=jnp.bfloat16, spread_examples="auto"),
    )
