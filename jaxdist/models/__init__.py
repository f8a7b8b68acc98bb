"""Flax models for the built-in tasks."""

from typing import TYPE_CHECKING

from jaxdist.utils import lazy_names

if TYPE_CHECKING:
    from jaxdist.models import lora as lora
    from jaxdist.models.convnet import ConvNet as ConvNet
    from jaxdist.models.cross_entropy import tiled_cross_entropy as tiled_cross_entropy
    from jaxdist.models.cross_entropy_sum import tiled_cross_entropy_sum as tiled_cross_entropy_sum
    from jaxdist.models.gpt import GPT as GPT
    from jaxdist.models.gpt import gpt_sharding as gpt_sharding
    from jaxdist.models.gru import GRU as GRU
    from jaxdist.models.llama import Llama as Llama
    from jaxdist.models.mlp import MLP as MLP
    from jaxdist.models.planning import needs_weights as needs_weights
    from jaxdist.models.pretrained import Pretrained as Pretrained
    from jaxdist.models.pretrained import load_pretrained as load_pretrained
    from jaxdist.models.pretrained.saving import save_adapter as save_adapter
    from jaxdist.models.pretrained.saving import save_pretrained as save_pretrained
    from jaxdist.models.resnet import ResNet as ResNet
    from jaxdist.models.vit import ViT as ViT
    from jaxdist.tasks.image_generation.dit import DiT as DiT
    from jaxdist.tasks.image_generation.gan import Critic as Critic
    from jaxdist.tasks.image_generation.gan import ImageGenerator as ImageGenerator
    from jaxdist.tasks.image_generation.inception import Inception as Inception
    from jaxdist.tasks.language_modeling.generation import generate as generate
    from jaxdist.tasks.machine_translation.encoder_decoder import EncoderDecoder as EncoderDecoder
    from jaxdist.tasks.object_detection.detector import Detector as Detector
    from jaxdist.tasks.recommendation.dlrm import DLRM as DLRM
    from jaxdist.tasks.recommendation.dlrm import dlrm_sharding as dlrm_sharding
    from jaxdist.tasks.recommendation.two_tower import TwoTower as TwoTower
    from jaxdist.tasks.recommendation.two_tower import embedding_sharding as embedding_sharding
    from jaxdist.tasks.sentiment_analysis.bag_of_embeddings import (
        BagOfEmbeddings as BagOfEmbeddings,
    )
    from jaxdist.tasks.signal_classification.signal_convnet import SignalConvNet as SignalConvNet
    from jaxdist.tasks.speech_recognition.speech_convnet import SpeechConvNet as SpeechConvNet
else:  # each when it is first used
    __getattr__, __dir__, __all__ = lazy_names.attach(__name__, __file__)
