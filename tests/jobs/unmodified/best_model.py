"""Trains with Lightning, which forgets its best model if the checkpoints' directory has another path."""

import os
import subprocess
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(()))

    def on_train_epoch_start(self):  # The previous epoch's files are complete.
        subprocess.run(["raftos-checkpoint"], check=True)

    def training_step(self, batch):
        subprocess.run(["sh", "work.sh", str(self.current_epoch)], check=True)
        return (self.weight - batch).square().mean()

    def validation_step(self, batch):
        self.log("val", (self.weight - batch).square().mean())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.1)


directory = Path(os.environ["RAFTOS_CHECKPOINT"])
best = ModelCheckpoint(directory, monitor="val")
latest = ModelCheckpoint(directory, filename="latest", save_last=True)
trainer = lightning.Trainer(max_epochs=12, callbacks=[best, latest], logger=False, enable_progress_bar=False)
model = Model()
# On its way to 1, the weight passes 0.5 in epoch 2.
trainer.fit(model, DataLoader([1.0]), DataLoader([0.5]), ckpt_path="last")
chosen = Model.load_from_checkpoint(best.best_model_path)
report = f"{Path(best.best_model_path).name} {chosen.weight.item()} {model.weight.item()}"
Path(os.environ["RAFTOS_OUTPUT"], "best").write_text(report)
