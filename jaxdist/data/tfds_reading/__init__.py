"""Reads what TFDS has prepared, without TensorFlow; `jaxdist.data.tfds` is the public interface."""
