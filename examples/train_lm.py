"""An ordinary torchrun script, which does not import dectool: a small byte-level transformer.

The text comes with Python and dectool's dependencies, in four equal parts of different kinds: the
Python language reference (PSF license), and, under the BSD license, the source code of NetworkX,
the C headers of NumPy and the documentation of scipy.special. With ``--non-iid``, each rank trains
on one part. The validation loss [nats per byte] is that of rank 0's model on all parts.

torchrun --nproc-per-node 4 examples/train_lm.py
"""

import argparse
import hashlib
import importlib.util
import os
import tempfile
from contextlib import suppress
from pathlib import Path
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional

PART, CONTEXT, WIDTH, HEADS, LAYERS = 200_000, 32, 64, 4, 2


def source(package: str, pattern: str) -> str:
    """Return the text of some files of an installed package."""
    root = Path(importlib.util.find_spec(package).origin).parent
    return "\n".join(path.read_text("utf-8") for path in sorted(root.glob(pattern)))


def build_text() -> bytes:
    """Return the four parts, one after another."""
    texts = (
        "\n".join(topics.values()),
        source("networkx", "algorithms/[a-d]*.py"),
        source("numpy", "**/include/numpy/*.h"),
        source("scipy", "special/_[abo]*.py"),
    )
    parts = []
    for text in texts:
        # Without repeated lines, so that no line is in both the training and the validation text.
        lines = dict.fromkeys(" ".join(line.split()) for line in text.splitlines())
        parts.append("\n".join(lines).encode("ascii", "ignore")[:PART])
    return b"".join(parts)


def load_text() -> bytes:
    """Return the text from a cache in the home directory, which all runs of a study share."""
    packages = ("pydoc_data", "networkx", "numpy", "scipy")
    files = [__file__, *(importlib.util.find_spec(name).origin for name in packages)]
    key = hashlib.sha256(repr([os.stat(file).st_mtime_ns for file in files]).encode()).hexdigest()
    folder = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache", "dectool").expanduser()
    cache = folder / f"train_lm-{key[:16]}.txt"
    with suppress(OSError):
        return cache.read_bytes()
    text = build_text()
    with suppress(OSError):  # the directory may be read-only
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=folder, delete=False) as file:
            file.write(text)
        os.replace(file.name, cache)  # so that no other rank or run reads a part of it
    return text


def corpus() -> tuple[torch.Tensor, torch.Tensor]:
    """Return the training and the validation text, each of shape (4 parts, bytes)."""
    text = torch.frombuffer(bytearray(load_text()), dtype=torch.uint8)
    blocks = text.long().view(4, -1, 10, 1000)
    return blocks[:, :, 1:].flatten(1), blocks[:, :, 0].flatten(1)


class Block(nn.Module):
    """Causal self-attention and an MLP."""

    def __init__(self) -> None:
        super().__init__()
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH, bias=False)
        self.out = nn.Linear(WIDTH, WIDTH, bias=False)
        self.up = nn.Linear(WIDTH, 2 * WIDTH, bias=False)
        self.down = nn.Linear(2 * WIDTH, WIDTH, bias=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Return the next activations, shape (batch, CONTEXT, WIDTH)."""
        heads = self.qkv(normalize(x)).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(*heads, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).flatten(2))
        return x + self.down(functional.relu(self.up(normalize(x))))


def normalize(x: torch.Tensor) -> torch.Tensor:
    """Return a layer normalization without parameters."""
    return functional.layer_norm(x, (WIDTH,))


class Transformer(nn.Module):
    """A decoder of 84,000 parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Parameter(0.1 * torch.randn(128, WIDTH))
        self.positions = nn.Parameter(0.1 * torch.randn(CONTEXT, WIDTH))
        self.blocks = nn.Sequential(*(Block() for _ in range(LAYERS)))
        self.head = nn.Linear(WIDTH, 128, bias=False)

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        """Return the loss of predicting each next byte; ``text`` has shape (batch, CONTEXT + 1)."""
        x = self.blocks(functional.embedding(text[:, :-1], self.tokens) + self.positions)
        logits = self.head(normalize(x))
        return functional.cross_entropy(logits.flatten(0, 1), text[:, 1:].flatten())


def main() -> None:
    """Train with AdamW, a warm-up and a linear decay, and print the validation loss."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--lr", type=float, default=1e-2)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--steps", type=int, default=600)
    parser.add_argument("--eval-every", type=int, default=20)
    parser.add_argument("--batch", type=int, default=8)
    parser.add_argument("--non-iid", action="store_true")
    args = parser.parse_args()
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    train, held_out = corpus()
    windows = (train[rank % 4] if args.non_iid else train.flatten()).unfold(0, CONTEXT + 1, 1)
    held_out = held_out.flatten().unfold(0, CONTEXT + 1, 10 * CONTEXT)
    torch.manual_seed(1000 * args.seed + rank)
    model = nn.parallel.DistributedDataParallel(Transformer())
    optimizer = torch.optim.AdamW(model.parameters(), args.lr, betas=(0.9, 0.95), fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda k: min(20 * (k + 1) / args.steps, 1.0 - k / args.steps)
    )
    for step in range(1, args.steps + 1):
        model(windows[torch.randint(len(windows), (args.batch,))]).backward()
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        if rank == 0 and step % args.eval_every == 0:
            with torch.no_grad():
                print(f"step {step}: val loss {model.module(held_out):.4f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
