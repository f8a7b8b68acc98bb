"""Keras 3 on TensorFlow: `fit` under a MirroredStrategy over two logical CPU devices, or on one device."""

import keras
import tensorflow as tf
from protocol import asked, serve
from workloads import CLASSES, LEARNING_RATE, batches, parameters

work, variant = asked()
cpu = tf.config.list_physical_devices("CPU")[0]
logical = [tf.config.LogicalDeviceConfiguration() for _ in range(work.workers)]
tf.config.set_logical_device_configuration(cpu, logical)
if variant == "mirrored":
    strategy = tf.distribute.MirroredStrategy([f"CPU:{number}" for number in range(work.workers)])
else:
    strategy = tf.distribute.get_strategy()  # of one device

x, labels = batches(work)
if work.model == "mlp":
    layers = [keras.layers.Dense(64, activation="relu")]
else:
    layers = []
    for channels in (16, 32):
        layers += [
            keras.layers.Conv2D(channels, 3, padding="same", activation="relu"),
            keras.layers.MaxPooling2D(),
        ]
    layers += [keras.layers.GlobalAveragePooling2D()]
with strategy.scope():
    model = keras.Sequential([keras.Input(x.shape[2:]), *layers, keras.layers.Dense(CLASSES)])
    model.set_weights([*parameters(work.model).values()])
    model.compile(
        keras.optimizers.Adam(LEARNING_RATE, epsilon=1e-8),
        keras.losses.SparseCategoricalCrossentropy(from_logits=True),
        steps_per_execution=work.steps if variant == "steps" else 1,
    )

examples = tf.data.Dataset.from_tensor_slices((x.reshape(-1, *x.shape[2:]), labels.reshape(-1)))
rows = examples.batch(work.batch, drop_remainder=True).cache().repeat(work.repeats)
rows = rows.prefetch(tf.data.AUTOTUNE)
serve(
    lambda: model.fit(rows, verbose=0),
    lambda: model.evaluate(x[0], labels[0], batch_size=work.batch, verbose=0),
)
