"""Decentralized LoRA fine-tuning of DistilBERT with a custom algorithm, on a text file per rank.

    pip install '.[mpi,transformers]'
    python examples/finetune_lora.py                    # 4 simulated ranks, generated reviews
    python examples/finetune_lora.py a.tsv b.tsv c.tsv --test test.tsv --classes 5
    mpiexec -n 3 python examples/finetune_lora.py a.tsv b.tsv c.tsv --backend mpi --device cuda

Each line of a file has a class index, a tab and a text. On MPI, a rank opens only its own file and
the test file. With ``--checkpoint``, the same command continues a job that was stopped. The model
(270 MB) is downloaded from the Hugging Face Hub on first use.
"""

import argparse
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
import transformers

import dectool
from dectool import algorithms, problems, topology

MODEL = "distilbert/distilbert-base-uncased"
TOPICS = ["film", "hotel", "meal", "book", "concert"]
OPINIONS = [
    ["awful", "boring", "dreadful", "a waste of money", "worse than I had feared"],
    ["great", "lovely", "superb", "a real pleasure", "better than I had hoped"],
]
OPENINGS = ["", "Frankly,", "All in all,", "My friends and I agree that"]


@dataclass(frozen=True)
class GossipAdam(algorithms.Algorithm):
    """Adam with local moments, followed by an average of the neighbors' parameters."""

    lr: float
    beta1: float = 0.9
    beta2: float = 0.999
    eps: float = 1e-8

    def init(self, comm, x, grad):
        """Start both moments at zero."""
        return algorithms.State(x=x, m=np.zeros_like(x), v=np.zeros_like(x), k=0)

    def step(self, comm, s, grad):
        """Take a local step, and average the result."""
        g = grad(s.x)
        k = s.k + 1
        m = self.beta1 * s.m + (1 - self.beta1) * g
        v = self.beta2 * s.v + (1 - self.beta2) * g * g
        scale = np.sqrt(v / (1 - self.beta2**k)) + self.eps
        x = comm.neighbor_allreduce(s.x - self.lr / (1 - self.beta1**k) * m / scale)
        return algorithms.State(x=x, m=m, v=v, k=k)


class LoRA(torch.nn.Module):
    """A linear layer plus a trainable update of rank r, which starts at zero."""

    def __init__(self, base, r=8):
        super().__init__()
        self.base = base
        self.down = torch.nn.Linear(base.in_features, r, bias=False)
        self.up = torch.nn.Linear(r, base.out_features, bias=False)
        torch.nn.init.zeros_(self.up.weight)

    def forward(self, x):
        """Map (..., in_features) to (..., out_features)."""
        return self.base(x) + self.up(self.down(x))


def load_model(name, classes=2):
    """Return a frozen DistilBERT with a new head, and adapters on its queries and values."""
    torch.manual_seed(0)  # all tasks of a job must draw the same new weights
    model = transformers.DistilBertForSequenceClassification.from_pretrained(
        name, num_labels=classes
    )
    model.distilbert.requires_grad_(False)
    for layer in model.distilbert.transformer.layer:
        layer.attention.q_lin = LoRA(layer.attention.q_lin)
        layer.attention.v_lin = LoRA(layer.attention.v_lin)
    return model.train()  # from_pretrained turns dropout off


def generate_reviews(seed, count=32):
    """Return pairs of a class and a short review; the seed also selects their topic."""
    rng = np.random.default_rng(seed)
    topic = TOPICS[seed % len(TOPICS)]
    return [
        (label, f"{rng.choice(OPENINGS)} the {topic} was {rng.choice(OPINIONS[label])}.")
        for label in rng.integers(2, size=count).tolist()
    ]


def read_texts(file, classes):
    """Return the pairs of a class and a text in a UTF-8 file."""
    pairs = []
    for number, line in enumerate(file.read_text(encoding="utf-8-sig").split("\n"), 1):
        if not line.strip():
            continue
        label, tab, text = line.partition("\t")
        if not (tab and label.isdecimal() and int(label) < classes):
            raise ValueError(
                f"line {number} of {file} starts with {line[:20]!r}; expected a class from 0 to "
                f"{classes - 1} (see --classes), a tab and a text"
            )
        pairs.append((int(label), text))
    return pairs


def tokenize(tokenizer, pairs):
    """Return samples of unequal lengths, which the collator pads to the longest of a batch."""
    return [{**tokenizer(text, truncation=True), "labels": label} for label, text in pairs]


def create_problem(model, tokenizer, files=(), test_file=None):
    """Return the problem with a rank for each file, or with four ranks on generated reviews."""
    classes = model.num_labels
    n = len(files) or 4

    def load_shard(rank):
        pairs = read_texts(files[rank], classes) if files else generate_reviews(rank)
        return tokenize(tokenizer, pairs)

    test = None
    if test_file:
        test = tokenize(tokenizer, read_texts(test_file, classes))
    elif not files:
        test = tokenize(tokenizer, generate_reviews(n))
    collator = transformers.DataCollatorWithPadding(tokenizer)
    return problems.Network(model, load_shard, n=n, collate_fn=collator, test=test)


def main(argv=None):
    """Train, and print the loss and the accuracy of the averaged model."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("files", nargs="*", type=Path, help="one for each rank")
    parser.add_argument("--test", type=Path, help="the file on which accuracy is measured")
    parser.add_argument("--classes", type=int, default=2)
    parser.add_argument("--model", default=MODEL, help="a DistilBERT's Hub name or folder")
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--batch-size", type=int, default=8)
    parser.add_argument("--lr", type=float, default=1e-3)
    parser.add_argument("--every", type=int, default=10, help="steps between records and saves")
    parser.add_argument("--backend", default="stacked")
    parser.add_argument("--device", default="cpu")
    parser.add_argument("--checkpoint", type=Path, help="the file to save to and resume from")
    args = parser.parse_args(argv)

    tokenizer = transformers.AutoTokenizer.from_pretrained(args.model)
    problem = create_problem(load_model(args.model, args.classes), tokenizer, args.files, args.test)
    history = dectool.solve(
        GossipAdam(args.lr),
        problem,
        topology=topology.ring(problem.size),
        steps=args.steps,
        batch_size=args.batch_size,
        record_every=args.every,
        backend=args.backend,
        device=args.device,
        checkpoint=args.checkpoint,
        checkpoint_every=args.every if args.checkpoint else None,
        resume=args.checkpoint,
    )
    for record in zip(history["step"], history["objective"], history["accuracy"], strict=True):
        print("step {}: loss {:.4f}, accuracy {:.3f}".format(*record))
    return history


if __name__ == "__main__":
    main()
