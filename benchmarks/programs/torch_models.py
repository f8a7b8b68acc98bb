"""The models in PyTorch, for the programs by DDP and Decent-DP."""

import torch
from torch import Tensor, nn
from torch.nn import functional
from workloads import CLASSES, EMBEDDINGS, HEADS, LAYERS, TOKENS, VOCABULARY, WIDTH, parameters


class Network(nn.Module):
    """784-64-10, or two convolutions and a mean."""

    def __init__(self, model: str):
        super().__init__()
        self.convolutions = model == "convnet"
        if self.convolutions:
            self.first = nn.Conv2d(1, 16, 3, padding=1)
            self.second = nn.Conv2d(16, 32, 3, padding=1)
        else:
            self.first = nn.Linear(784, 64)
        self.last = nn.Linear(32 if self.convolutions else 64, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        """Logits."""
        if not self.convolutions:
            return self.last(functional.relu(self.first(x)))
        for layer in (self.first, self.second):
            x = functional.max_pool2d(functional.relu(layer(x)), 2)
        return self.last(x.mean((2, 3)))


class Block(nn.Module):
    """Attention and two dense layers, each after a norm."""

    def __init__(self):
        super().__init__()
        self.before_attention, self.before_dense = nn.LayerNorm(WIDTH), nn.LayerNorm(WIDTH)
        self.attention, self.mixed = nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.wide, self.narrow = nn.Linear(WIDTH, 4 * WIDTH), nn.Linear(4 * WIDTH, WIDTH)

    def forward(self, x: Tensor) -> Tensor:
        """Of [batch, tokens, width], the same shape."""
        of_heads = (*x.shape[:2], 3, HEADS, WIDTH // HEADS)
        query, key, value = (
            self.attention(self.before_attention(x)).view(of_heads).permute(2, 0, 3, 1, 4)
        )
        mixed = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.mixed(mixed.transpose(1, 2).reshape(x.shape))
        hidden = functional.gelu(self.wide(self.before_dense(x)), approximate="tanh")
        return x + self.narrow(hidden)


class Gpt(nn.Module):
    """A small GPT."""

    def __init__(self):
        super().__init__()
        self.tokens, self.positions = (
            nn.Embedding(VOCABULARY, WIDTH),
            nn.Embedding(TOKENS, WIDTH),
        )
        self.blocks = nn.Sequential(*(Block() for _ in range(LAYERS)))
        self.norm, self.last = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY, bias=False)

    def forward(self, text: Tensor) -> Tensor:
        """Logits of the next token."""
        x = self.tokens(text) + self.positions.weight
        return self.last(self.norm(self.blocks(x)))


def network(model: str) -> nn.Module:
    """A model with the first parameters that all programs begin from."""
    module = Gpt() if model == "gpt" else Network(model)
    module.load_state_dict({name: of_torch(name, x) for name, x in parameters(model).items()})
    return module


def of_torch(name, array) -> Tensor:
    """A parameter in PyTorch's layout: [outputs, inputs], or OIHW."""
    tensor = torch.from_numpy(array)
    if tensor.ndim == 4:
        return tensor.permute(3, 2, 0, 1).contiguous()
    if tensor.ndim == 2 and name.split(".")[0] not in EMBEDDINGS:
        return tensor.T.contiguous()
    return tensor


def examples(x, labels) -> tuple[Tensor, Tensor]:
    """A batch in PyTorch's layout."""
    inputs = torch.from_numpy(x)
    inputs = inputs.permute(0, 3, 1, 2).contiguous() if inputs.ndim == 4 else inputs
    return inputs, torch.from_numpy(labels).long()


def loss(module: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
    """The mean cross entropy."""
    x, labels = batch
    return functional.cross_entropy(module(x).flatten(0, -2), labels.flatten())
