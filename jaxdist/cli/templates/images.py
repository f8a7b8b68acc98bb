"""Image classification: two workers fine-tune a pretrained model on a folder for each class.

    jaxdist train images.py --folder pictures

The folder `pictures` holds `cats/1.jpg`, `dogs/2.jpg` and so on, in any format and size. To get started, pass
your own folder. Then choose another algorithm, or pass your own model with `model=` in place of
`pretrained=`.
"""

from pathlib import Path

import optax

import jaxdist as jd


def experiment(
    *,
    folder: Path | None = None,
    pretrained: str | None = "timm/resnet18.a1_in1k",
    workers: int = 2,
    learning_rate: float = 3e-3,
    side: int = 224,
    batch_size: int = 8,
    steps: int = 200,
    seed: int = 0,
) -> jd.Experiment:
    """Fine-tunes an image classifier with data parallelism.

    Args:
      folder: it has a subfolder of images for each class
      pretrained: a name on Hugging Face, or a folder
      workers: the number of workers
      learning_rate: the learning rate of the optimizer
      side: the height and width of an image, in pixels
      batch_size: examples per worker and step
      steps: the steps of the whole run
      seed: of the parameters and the order of the data
    """
    if folder is None:
        raise jd.Refused("write --folder PICTURES, a folder that has a subfolder for each class")
    return jd.Experiment(
        algorithm=jd.all_reduce(optax.adamw(learning_rate)),
        task=jd.tasks.image_folder(
            folder,
            workers=workers,
            pretrained=pretrained,
            augment=(),  # (jd.tasks.augment.flip,) if mirroring changes no class
            layers="last",  # with a GPU, use "all" and a tenth of the learning rate
            side=side,
            batch_size=batch_size,
            seed=seed,
        ),
        steps=steps,
        workers=workers,
        seed=seed,
        evaluate_every=50,
        execution=jd.Execution(spread_examples="auto"),
    )
