"""A tiny DistilBERT and text files for the LoRA example, without a download."""

import re

import torch
import transformers

import dectool
from examples import finetune_lora as example

BATCH, LR = 3, 0.01
SHARDS = [example.generate_reviews(rank, 7 + 2 * rank) for rank in range(4)]
TEST = example.generate_reviews(4, 11)


def save_inputs(folder):
    """Save a model, its tokenizer, the shards and a test set."""
    words = sorted(set(re.findall(r"[a-z]+", str(SHARDS).lower())))
    tokens = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *words]
    config = transformers.DistilBertConfig(
        vocab_size=len(tokens), dim=16, n_layers=2, n_heads=2, hidden_dim=16, initializer_range=0.3
    )
    torch.manual_seed(1)
    transformers.DistilBertModel(config).save_pretrained(folder)
    (folder / "vocab.txt").write_text("\n".join(tokens))
    for name, pairs in [*enumerate(SHARDS), ("test", TEST)]:
        (folder / f"{name}.tsv").write_text("".join(f"{label}\t{text}\n" for label, text in pairs))
    return folder


def list_files(folder, n):
    return [folder / f"{rank}.tsv" for rank in range(n)]


def load_tokenizer(folder):
    return transformers.AutoTokenizer.from_pretrained(folder)


def solve(folder, model, n=2, **options):
    files = list_files(folder, n)
    problem = example.create_problem(model, load_tokenizer(folder), files, folder / "test.tsv")
    options = {"steps": 4, "batch_size": BATCH, "record_every": 2, **options}
    return dectool.solve(example.GossipAdam(LR), problem, **options)
