"""LoRA on the pretrained DistilBERT: ``solve`` against a loop with a ``DataLoader`` for each rank.

    python -m benchmarks.simulation.lora

Both run ``examples/finetune_lora.py``'s method, and evaluate the averaged model before and after.
The loop's replicas share the frozen weights of the loaded model, so it adds only adapters, their
optimizers and one rank's activations. Each run has a process of its own. Time and memory count from
the moment that the model is loaded, and include the construction of the problem.
"""

from __future__ import annotations

import argparse
import copy
import itertools
import multiprocessing
import resource
import time
from collections.abc import Callable
from typing import Any

import torch
import transformers
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import DataLoader

import dectool
from dectool import topology
from examples import finetune_lora as example

RANKS, BATCH, LR = 4, 8, 1e-3


def train_with_solve(model: Any, tokenizer: Any, steps: int) -> float:
    problem = example.create_problem(model, tokenizer)
    options: dict[str, Any] = {"batch_size": BATCH, "sampler": "epochs", "record_every": steps}
    ring = topology.ring(RANKS)
    history = dectool.solve(example.GossipAdam(LR), problem, topology=ring, steps=steps, **options)
    return history.last["objective"]


def list_trained(model: Any) -> list[torch.Tensor]:
    return [p for p in model.parameters() if p.requires_grad]


def train_with_loop(model: Any, tokenizer: Any, steps: int) -> float:
    W = torch.tensor(topology.ring(RANKS).to_dense(), dtype=torch.float32)
    frozen = {id(p): p for p in model.parameters() if not p.requires_grad}
    replicas = [copy.deepcopy(model, dict(frozen)) for _ in range(RANKS)]
    optimizers = [torch.optim.Adam(list_trained(replica), LR) for replica in replicas]
    collator = transformers.DataCollatorWithPadding(tokenizer)
    reviews = map(example.generate_reviews, range(RANKS + 1))
    *shards, test = (example.tokenize(tokenizer, pairs) for pairs in reviews)
    loaders = [DataLoader(shard, BATCH, shuffle=True, collate_fn=collator) for shard in shards]
    batches = [itertools.chain.from_iterable(itertools.repeat(loader)) for loader in loaders]

    @torch.no_grad()
    def stack() -> torch.Tensor:
        return torch.stack([parameters_to_vector(list_trained(replica)) for replica in replicas])

    @torch.no_grad()
    def record() -> float:
        vector_to_parameters(stack().mean(0), list_trained(model))
        model.eval()
        batch = collator(test)
        (model(**batch).logits.argmax(1) == batch["labels"]).sum().item()
        return sum(model(**collator(shard)).loss.item() for shard in shards) / RANKS

    record()
    for _ in range(steps):
        for replica, optimizer, own in zip(replicas, optimizers, batches, strict=True):
            replica(**next(own)).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        for x, replica in zip(W @ stack(), replicas, strict=True):
            vector_to_parameters(x, list_trained(replica))
    return record()


def measure(train: Callable[..., float], steps: int) -> dict[str, float]:
    """Return a run's CPU time [s], its loss, the peak memory that it adds and the model's [MiB]."""
    torch.set_num_threads(1)
    transformers.logging.set_verbosity_error()
    tokenizer = transformers.AutoTokenizer.from_pretrained(example.MODEL)
    model = example.load_model(example.MODEL)
    torch.optim.Adam(model.parameters())  # the first optimizer imports much of PyTorch
    for parameter in model.parameters():
        parameter.sum()  # weights that are mapped from a file count only once they are read
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    start = time.process_time()
    loss = train(model, tokenizer, steps)
    return {
        "seconds": time.process_time() - start,
        "loss": loss,
        "memory": (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) / 1024,
        "model": sum(parameter.nbytes for parameter in model.parameters()) / 2**20,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--steps", type=int, default=10)
    steps = parser.parse_args().steps
    with multiprocessing.get_context("spawn").Pool(1, maxtasksperchild=1) as pool:
        ours = pool.apply(measure, (train_with_solve, steps))
        loop = pool.apply(measure, (train_with_loop, steps))
    for name, run in (("solve", ours), ("loop", loop)):
        print("{}: {seconds:.1f} s, {memory:.0f} MiB, final loss {loss:.3f}".format(name, **run))
    print(f"CPU time, solve / loop: {ours['seconds'] / loop['seconds']:.2f} (goal 1.1)")
    extra = ours["memory"] - loop["memory"]
    print(f"memory, solve - loop: {extra:.0f} MiB (goal: one model, {loop['model']:.0f} MiB)")


if __name__ == "__main__":
    main()
