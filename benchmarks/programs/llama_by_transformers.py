"""A Llama or a GPT from a folder, trained by transformers; with several workers by DDP over gloo."""

import os

import torch
from protocol import asked
from torch.nn.parallel import DistributedDataParallel
from torch_ranks import run
from transformers import AutoConfig, AutoModelForCausalLM
from workloads import LEARNING_RATE, LLAMA_FOLDER, WEIGHT_DECAY, batches


def loss(model, tokens, labels):
    """The mean cross entropy."""
    logits = model(tokens, use_cache=False).logits
    return torch.nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten())


def program(rank: int):
    """The steps of a round, and the loss of the first row."""
    work, _ = asked()
    config = AutoConfig.from_pretrained(os.environ[LLAMA_FOLDER])
    if config.model_type == "gpt2":
        # The default computes the same GELU, but with a slow operation for each term.
        config.activation_function = "gelu_pytorch_tanh"
        config.attn_pdrop = config.embd_pdrop = config.resid_pdrop = 0.0
    tokens, labels = (torch.tensor(x).long() % config.vocab_size for x in batches(work))
    size = work.batch // work.workers
    share = slice(rank * size, (rank + 1) * size)
    module = AutoModelForCausalLM.from_pretrained(os.environ[LLAMA_FOLDER], config=config).train()
    model = module
    if work.workers > 1:
        model = DistributedDataParallel(module, gradient_as_bucket_view=True)
    optimizer = torch.optim.AdamW(
        model.parameters(), LEARNING_RATE, weight_decay=WEIGHT_DECAY, fused=True
    )

    def turn():
        for batch in zip(tokens[:, share], labels[:, share], strict=True):
            optimizer.zero_grad()
            loss(model, *batch).backward()
            optimizer.step()

    return turn, torch.no_grad()(lambda: loss(module, tokens[0, :1], labels[0, :1]))


if __name__ == "__main__":
    run(program, asked()[0].workers)
