"""Tasks, which combine data, model, loss and evaluations and work with any algorithm."""

from typing import TYPE_CHECKING

from jaxdist.utils import lazy_names

if TYPE_CHECKING:
    from jaxdist.fields.detection.detection_task import detection as detection
    from jaxdist.fields.generation.generation_task import generation as generation
    from jaxdist.fields.images import augment as augment
    from jaxdist.fields.images.digits_task import digits as digits
    from jaxdist.fields.images.image_folder_task import image_folder as image_folder
    from jaxdist.fields.images.images_task import images as images
    from jaxdist.fields.images.mnist_task import mnist as mnist
    from jaxdist.fields.images.photographs_task import photographs as photographs
    from jaxdist.fields.images.tfds_images_task import tfds_images as tfds_images
    from jaxdist.fields.predictions.predicting import predict_file as predict_file
    from jaxdist.fields.recommendation.clicks_task import clicks as clicks
    from jaxdist.fields.recommendation.ratings_task import ratings as ratings
    from jaxdist.fields.sentiment.sentiment_task import rate_texts as rate_texts
    from jaxdist.fields.sentiment.sentiment_task import sentiment as sentiment
    from jaxdist.fields.signals.signals_task import signals as signals
    from jaxdist.fields.speech.speech_task import speech as speech
    from jaxdist.fields.tables.credit_task import credit as credit
    from jaxdist.fields.tables.hospitals_task import hospitals as hospitals
    from jaxdist.fields.tables.table_task import table as table
    from jaxdist.fields.text import subwords as subwords
    from jaxdist.fields.text.text_task import text as text
    from jaxdist.fields.translation.translation_task import translate as translate
    from jaxdist.fields.translation.translation_task import translation as translation
    from jaxdist.tasks import evaluation as evaluation
    from jaxdist.tasks.base import Evaluation as Evaluation
    from jaxdist.tasks.base import Pooling as Pooling
    from jaxdist.tasks.base import Stream as Stream
    from jaxdist.tasks.base import Task as Task
else:  # each name is imported when it is first used
    __getattr__, __dir__, __all__ = lazy_names.attach(__name__, __file__)
