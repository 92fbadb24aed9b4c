"""Training on GPUs with a framework; each rank saves its update. Arguments: FRAMEWORK FOLDER."""

import os
import sys

import torch
from torch import nn

from tests.devices.one_card import prepare_stub

prepare_stub()
framework, folder = sys.argv[1:]
torch.manual_seed(0)
layers = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 2))
start = nn.utils.parameters_to_vector(layers.parameters()).detach()
rows = [{"x": x, "labels": x[:2].sin()} for x in torch.randn(128, 8)]
optimizer = torch.optim.SGD(layers.parameters(), 0.1)
places = set()


def compute_loss(x, labels):
    places.add(x.is_cuda)
    return (layers(x) - labels).square().mean()


if framework == "lightning":
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = layers

        def training_step(self, batch):
            return compute_loss(**batch)

        def configure_optimizers(self):
            return optimizer

    trainer = lightning.Trainer(
        accelerator="gpu", devices=4, max_epochs=1, logger=False, enable_progress_bar=False
    )
    trainer.fit(Module(), torch.utils.data.DataLoader(rows, 4, pin_memory=True))
else:
    import transformers

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = layers

        def forward(self, x, labels):
            return {"loss": compute_loss(x, labels)}

    options = transformers.TrainingArguments(
        folder, num_train_epochs=1, per_device_train_batch_size=4, disable_tqdm=True
    )
    transformers.Trainer(Model(), options, train_dataset=rows, optimizers=(optimizer, None)).train()

update = nn.utils.parameters_to_vector(layers.parameters()).detach().cpu() - start
found = {"update": update.tolist(), "is_cuda": all(places)}
torch.save(found, os.path.join(folder, f"{os.environ['RANK']}.pt"))
