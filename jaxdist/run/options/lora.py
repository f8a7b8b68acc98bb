"""The options of LoRA for a language model."""

import dataclasses
from typing import Any

from jaxdist.errors import Refused
from jaxdist.run.options.defaults import list_changed_flags


@dataclasses.dataclass(frozen=True, kw_only=True)
class LoRA:
    """The options with which `jd.tasks.text` trains an adapter in place of all weights.

    Attributes:
      lora: train only LoRA matrices of this rank
      lora_alpha: LoRA's update is scaled by alpha / rank (default: twice the rank)
      lora_layers: the layers that get LoRA, such as q_proj v_proj (default: all dense layers of the blocks)
      lora_tokens: tokens whose embeddings LoRA trains too, or none (default: the added tokens that count)
      adapter: the name or folder of a LoRA adapter for --model in PEFT's format, which is trained further
      frozen_bfloat16: keep the frozen weights of LoRA in bfloat16, which halves their memory
    """

    lora: int = 0
    lora_alpha: float | None = None
    lora_layers: tuple[str, ...] = ()
    lora_tokens: tuple[str, ...] = ()
    adapter: str | None = None
    frozen_bfloat16: bool = False

    @property
    def is_enabled(self) -> bool:
        """Whether an adapter is trained."""
        return bool(self.lora or self.adapter)

    def check(self, *, is_pretrained: bool) -> None:
        """Rejects options that would be ignored, and LoRA without pretrained weights to adapt."""
        flags = list_changed_flags(self, "lora_alpha", "lora_layers", "frozen_bfloat16")
        if flags and not self.is_enabled:
            raise Refused(f"{flags[0]} is for LoRA: write --lora 8")
        if self.adapter and list_changed_flags(self, "lora", "lora_alpha", "lora_layers"):
            raise Refused(
                "--adapter has its own settings: leave out --lora, --lora-alpha and --lora-layers"
            )
        if is_pretrained:
            return

        fix = "write --model, without --from-scratch"
        if self.adapter:
            raise Refused(f"--adapter {self.adapter} needs pretrained weights: {fix}")
        # Random weights in bfloat16 show the memory and the speed of a large model without its files.
        if self.lora and not self.frozen_bfloat16:
            raise Refused(f"--lora {self.lora} needs pretrained weights: {fix}")

    def to_task_arguments(self) -> dict[str, Any]:
        """Returns the keywords for `jd.tasks.text`. `adapter` is for `jd.models.load_pretrained`."""
        tokens = () if self.lora_tokens == ("none",) else self.lora_tokens or None
        return {
            "lora_rank": 0 if self.adapter else self.lora,  # An adapter replaces a recipe's rank.
            "lora_alpha": self.lora_alpha,
            "lora_layers": self.lora_layers or None,
            "lora_tokens": tokens,
            "frozen_dtype": "bfloat16" if self.frozen_bfloat16 else None,
        }
