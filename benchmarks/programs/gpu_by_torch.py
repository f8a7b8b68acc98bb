"""A Llama's step with transformers, `torch.compile` and fused AdamW; with LoRA by PEFT."""

from collections.abc import Callable

import gpu_jobs
import peft
import torch
import transformers

JOB = gpu_jobs.read_job()
DEVICE = "cuda" if torch.cuda.is_available() and JOB.model != "tiny" else "cpu"


def make_model(layers: int) -> torch.nn.Module:
    """Trained weights are float32, and frozen ones bfloat16."""
    sizes = JOB.sizes
    config = transformers.LlamaConfig(
        vocab_size=sizes.vocabulary,
        num_hidden_layers=layers,
        num_attention_heads=sizes.heads,
        num_key_value_heads=sizes.kv_heads,
        hidden_size=sizes.width,
        intermediate_size=sizes.hidden,
        tie_word_embeddings=sizes.tied,
        max_position_embeddings=JOB.length,
        use_cache=False,
    )
    dtype = torch.bfloat16 if JOB.kind == "lora" else torch.float32
    with torch.device(DEVICE):
        model = transformers.AutoModelForCausalLM.from_config(config, dtype=dtype)
        if JOB.kind == "lora":
            rank = gpu_jobs.LORA_RANK
            lora = peft.LoraConfig(r=rank, lora_alpha=2 * rank, target_modules="all-linear")
            model = peft.get_peft_model(model, lora).get_base_model()
    return model.train()


def compute_loss(states: torch.Tensor, table: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    """The mean cross entropy."""
    logits = torch.nn.functional.linear(states, table)
    return torch.nn.functional.cross_entropy(logits.float().flatten(0, 1), labels.flatten())


def make_step(layers: int) -> Callable[[], torch.Tensor]:
    """A step that compiles each block and the loss, as torchtitan does."""
    model = make_model(layers)
    loss_fn = compute_loss
    if DEVICE == "cuda":
        loss_fn = torch.compile(compute_loss)
        for layer in model.model.layers:
            layer.compile()
    trained = [x for x in model.parameters() if x.requires_grad]
    optimizer = torch.optim.AdamW(
        trained, gpu_jobs.LEARNING_RATE, weight_decay=gpu_jobs.WEIGHT_DECAY, fused=True
    )
    tokens = torch.tensor(JOB.draw_tokens(), device=DEVICE).long()

    def step() -> torch.Tensor:
        with torch.autocast(DEVICE, torch.bfloat16):
            states = model.model(tokens[:, :-1]).last_hidden_state
            loss = loss_fn(states, model.lm_head.weight, tokens[:, 1:])
        loss.backward()
        torch.nn.utils.clip_grad_norm_(trained, 1.0, foreach=True)
        optimizer.step()
        optimizer.zero_grad()
        return loss

    return step


def main() -> None:
    """Measures the step. All layers share the code that two of them compile."""
    make_step(layers=2)().item()
    torch.cuda.empty_cache()
    gpu_jobs.wait_for_turn()
    step = make_step(JOB.sizes.layers)
    loss = step().item()
    wait = torch.cuda.synchronize if DEVICE == "cuda" else torch.cpu.synchronize
    gpu_jobs.report(JOB, gpu_jobs.time_steps(step, wait), first_loss=loss)


main()
