"""Trains with several kinds of loss, and writes for each its advice, losses and weights.

Arguments: a directory, then the names of the kinds.
"""

import json
import sys
from pathlib import Path

import torch
import transformers
from torch.nn.functional import cross_entropy


class IgnoresCount(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.table = torch.nn.Embedding(8, 8)
        self.config = transformers.PretrainedConfig()  # label smoothing reads it

    def compute(self, input_ids, labels, count=None):
        logits = self.table(input_ids)
        if labels is None:
            return {"logits": logits}
        reduction = "mean" if count is None else "sum"
        loss = cross_entropy(logits.flatten(0, 1), labels.flatten(), reduction=reduction)
        return {"loss": loss if count is None else loss / count, "logits": logits}

    def forward(self, input_ids, labels=None, **kwargs):
        return self.compute(input_ids, labels)


class TakesNoKeywords(IgnoresCount):
    def forward(self, input_ids, labels=None):
        return self.compute(input_ids, labels)


class MovesCount(IgnoresCount):
    def forward(self, input_ids, labels, **kwargs):
        kwargs["num_items_in_batch"].to(labels).float()
        return self.compute(input_ids, labels)


class UsesCount(IgnoresCount):
    def __init__(self, convert):
        super().__init__()
        self.convert = convert

    def forward(self, input_ids, labels, **kwargs):
        return self.compute(input_ids, labels, self.convert(kwargs["num_items_in_batch"]))


class PassesCount(transformers.Trainer):
    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        return super().compute_loss(model, inputs, return_outputs, num_items_in_batch)


class DropsCount(transformers.Trainer):
    def compute_loss(self, model, inputs, return_outputs=False, **kwargs):
        return super().compute_loss(model, inputs, return_outputs=return_outputs)


def create_gpt2():
    config = transformers.GPT2Config(vocab_size=8, n_positions=4, n_embd=8, n_layer=1, n_head=1)
    return transformers.GPT2LMHeadModel(config)


def create_compiled():
    model = UsesCount(lambda count: count)
    model.compile(backend="aot_eager")
    return model


def compute_mean(outputs, labels, num_items_in_batch):
    return cross_entropy(outputs["logits"].flatten(0, 1), labels.flatten())


def compute_share(outputs, labels, num_items_in_batch):
    return compute_mean(outputs, labels, None) * labels.numel() / num_items_in_batch


def create_own(*args, bases=(), **kwargs):
    from dectool.integrations.transformers import Trainer

    return type("Own", (Trainer, *bases), {})(*args, **kwargs)


KINDS = {
    "ignored": {},
    "accumulated": {"options": {"gradient_accumulation_steps": 2}},
    "moved": {"model": MovesCount},
    "passed on": {"trainer": PassesCount},
    "mean function": {"model": TakesNoKeywords, "compute_loss_func": compute_mean},
    "own": {"trainer": create_own},
    "gpt2": {"model": create_gpt2, "options": {"gradient_accumulation_steps": 2}},
    "number": {"model": lambda: UsesCount(float)},
    "clamped": {"model": lambda: UsesCount(lambda count: count.clamp(min=1))},
    "compiled": {"model": create_compiled},
    "no keywords": {"model": TakesNoKeywords},
    "turned off": {"options": {"average_tokens_across_devices": False}},
    "dropped": {"trainer": DropsCount},
    "own dropped": {"trainer": create_own, "bases": [DropsCount]},
    "smoothed": {"options": {"label_smoothing_factor": 0.1}},
    "share function": {"compute_loss_func": compute_share},
}


def train(folder, model=IgnoresCount, trainer=transformers.Trainer, options=(), **keywords):
    torch.manual_seed(0)
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(8, (8, 4))]
    arguments = transformers.TrainingArguments(
        folder,
        max_steps=2,
        per_device_train_batch_size=2,
        learning_rate=0.1,
        save_strategy="no",
        prediction_loss_only=True,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
        **dict(options),
    )
    trainer = trainer(model(), arguments, train_dataset=rows, eval_dataset=rows, **keywords)
    losses = [trainer.train().training_loss, trainer.evaluate()["eval_loss"]]
    return [*losses, *next(trainer.model.parameters()).flatten().tolist()]


folder, *names = sys.argv[1:]
results = {"advised": [], "numbers": {}}
for name in names:
    advice = getattr(sys.modules.get("dectool.integrations._loss_scale"), "advice", {})
    advice.clear()
    results["numbers"][name] = train(folder, **KINDS[name])
    if advice:
        results["advised"].append(name)
if torch.distributed.get_rank() == 0:
    Path(folder, "results.json").write_text(json.dumps(results))
