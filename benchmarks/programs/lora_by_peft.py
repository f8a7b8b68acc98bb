"""LoRA on a pretrained Llama, trained by transformers and PEFT in one process."""

import os

import torch
from llama_by_transformers import loss
from peft import LoraConfig, get_peft_model
from protocol import asked, serve
from transformers import AutoModelForCausalLM
from workloads import LEARNING_RATE, LLAMA_FOLDER, LORA_RANK, WEIGHT_DECAY, batches, lora_matrix

# PyTorch would use one thread for each physical core, whereas XLA uses all logical ones.
torch.set_num_threads(len(os.sched_getaffinity(0)))
tokens, labels = (torch.tensor(x).long() for x in batches(asked()[0]))
base = AutoModelForCausalLM.from_pretrained(os.environ[LLAMA_FOLDER], dtype=torch.float32)
config = LoraConfig(r=LORA_RANK, lora_alpha=2 * LORA_RANK, target_modules="all-linear")
model = get_peft_model(base, config).train()
for name, matrix in model.named_parameters():
    if "lora_A" in name:
        matrix.data.copy_(torch.tensor(lora_matrix(matrix.shape[1]).T))
trained = [x for x in model.parameters() if x.requires_grad]
optimizer = torch.optim.AdamW(trained, LEARNING_RATE, weight_decay=WEIGHT_DECAY, fused=True)


def turn():
    """The steps of a round."""
    for batch in zip(tokens, labels, strict=True):
        optimizer.zero_grad()
        loss(model, *batch).backward()
        optimizer.step()


serve(turn, torch.no_grad()(lambda: loss(model, tokens[0, :1], labels[0, :1])))
