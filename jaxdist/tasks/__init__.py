"""Tasks, which combine data, model, loss and evaluations and work with any algorithm."""

from typing import TYPE_CHECKING

from jaxdist.utils import lazy_names

if TYPE_CHECKING:
    from jaxdist.tasks import evaluation as evaluation
    from jaxdist.tasks.base import Evaluation as Evaluation
    from jaxdist.tasks.base import Pooling as Pooling
    from jaxdist.tasks.base import Stream as Stream
    from jaxdist.tasks.base import Task as Task
    from jaxdist.tasks.image_classification import augment as augment
    from jaxdist.tasks.image_classification.digits_task import digits as digits
    from jaxdist.tasks.image_classification.image_folder_task import image_folder as image_folder
    from jaxdist.tasks.image_classification.images_task import images as images
    from jaxdist.tasks.image_classification.mnist_task import mnist as mnist
    from jaxdist.tasks.image_classification.photographs_task import photographs as photographs
    from jaxdist.tasks.image_classification.tfds_images_task import tfds_images as tfds_images
    from jaxdist.tasks.image_generation.generation_task import generation as generation
    from jaxdist.tasks.language_modeling import subwords as subwords
    from jaxdist.tasks.language_modeling.text_task import text as text
    from jaxdist.tasks.machine_translation.translation_task import translate as translate
    from jaxdist.tasks.machine_translation.translation_task import translation as translation
    from jaxdist.tasks.object_detection.detection_task import detection as detection
    from jaxdist.tasks.predictions.predicting import predict_file as predict_file
    from jaxdist.tasks.recommendation.clicks_task import clicks as clicks
    from jaxdist.tasks.recommendation.ratings_task import ratings as ratings
    from jaxdist.tasks.sentiment_analysis.sentiment_task import rate_texts as rate_texts
    from jaxdist.tasks.sentiment_analysis.sentiment_task import sentiment as sentiment
    from jaxdist.tasks.signal_classification.signals_task import signals as signals
    from jaxdist.tasks.speech_recognition.speech_task import speech as speech
    from jaxdist.tasks.tables.credit_task import credit as credit
    from jaxdist.tasks.tables.hospitals_task import hospitals as hospitals
    from jaxdist.tasks.tables.table_task import table as table
else:  # each name is imported when it is first used
    __getattr__, __dir__, __all__ = lazy_names.attach(__name__, __file__)
