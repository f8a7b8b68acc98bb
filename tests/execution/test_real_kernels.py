"""Every form of a trainer lowers for GPUs and TPUs with their kernels, which interpret mode would hide."""

from functools import partialmethod

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P
from stand_ins import emulated_cudnn
from stand_ins.user_meshes import TYPES, make_mesh

import jaxdist as jd
from jaxdist.models.attention import splash
from jaxdist.run.experiment import trainer_of
from jaxdist.run.site_experiment import share_of_site

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]
KERNELS = {"cuda": r"__cudnn|CustomSPMDPartitioning", "tpu": "tpu_custom_call"}
GPT = jd.models.GPT(vocabulary=16, context=512, layers=1, width=128, heads=2, dtype=jnp.bfloat16)
TOKENS = np.zeros((8, 512), np.int32)
SGD = optax.sgd(0.1)
DILOCO = jd.diloco(SGD, optax.sgd(1.0), period=2)


@pytest.fixture
def count_kernels(monkeypatch):
    def count(platform, trainer, params, batch):
        lower = partialmethod(jax.stages.Traced.lower, lowering_platforms=(platform,))
        monkeypatch.setattr(jax.stages.Traced, "lower", lower)
        text = trainer.lower(params, batch).as_text()
        return sum(text.count(name) for name in KERNELS[platform].split("|"))

    with emulated_cudnn.installed(9.0), jax.numpy_rank_promotion("allow"):
        yield count


def gpt_loss(params, tokens):
    return GPT.apply(params, tokens).mean()


def init_gpt(key):
    return GPT.init(key, TOKENS[:1, :8])


def make_run(**options):
    stream = jd.data.Stream(TOKENS, np.arange(8).reshape(4, 2), batch_size=2, seed=0)
    task = jd.tasks.Task(init=init_gpt, loss_fn=gpt_loss, stream=stream)
    experiment = jd.Experiment(algorithm=DILOCO, task=task, steps=2, workers=4, **options)
    return trainer_of(share_of_site(experiment))


def on_mesh(kind, algorithm, **options):
    mesh = make_mesh(kind, rows=4, tensor=2)
    return jd.execute(algorithm, gpt_loss, mesh=mesh, **options)


FORMS = {
    "all devices": lambda: jd.execute(jd.all_reduce(SGD), gpt_loss),
    "automatic": lambda: on_mesh("automatic", jd.all_reduce(SGD)),
    "explicit": lambda: on_mesh("explicit", jd.all_reduce(SGD)),
    "worker_axis, automatic": lambda: on_mesh("automatic", DILOCO, worker_axis="rows"),
    "worker_axis, explicit": lambda: on_mesh("explicit", DILOCO, worker_axis="rows"),
    "workers": lambda: jd.execute(DILOCO, gpt_loss, workers=4),
    "run": make_run,
    "site": lambda: make_run(joint=jd.Joint("memory://kernels", site=1, sites=2)),
}


@pytest.mark.parametrize("platform", KERNELS)
@pytest.mark.parametrize("form", FORMS)
def test_our_attention_keeps_its_kernel_in_every_form(form, platform, count_kernels):
    trainer = FORMS[form]()
    batch = TOKENS
    if not trainer.spec.axes.has_global_batches:
        batch = jd.data.shard_batch(TOKENS, trainer.workers)
    params = jax.eval_shape(init_gpt, jax.random.key(0))
    assert count_kernels(platform, trainer, params, batch) >= 2


@pytest.mark.parametrize("platform", KERNELS)
@pytest.mark.parametrize("worker_axis", [None, "rows"])
@pytest.mark.parametrize("kind", TYPES)
def test_a_models_own_kernel_lowers_in_its_own_shard_map(
    kind, worker_axis, platform, count_kernels
):
    mesh = make_mesh(kind, rows=4, tensor=2)
    heads = P("rows", None, "tensor")

    def attend(x):
        if platform == "tpu":
            return splash(x, x, x, causal=True)
        return jax.nn.dot_product_attention(x, x, x, implementation="cudnn")

    def loss(scale, x):
        on_shards = jax.shard_map(
            attend, mesh=mesh, in_specs=heads, out_specs=heads, check_vma=False
        )
        return on_shards((scale * x).astype(jnp.bfloat16)).astype(jnp.float32).mean()

    with jax.set_mesh(mesh):
        batch = jax.device_put(np.ones((4, 128, 2, 128), np.float32), heads)
        trainer = jd.execute(jd.all_reduce(SGD), loss, worker_axis=worker_axis)
        assert count_kernels(platform, trainer, np.float32(1), batch) >= 2
