"""PyTorch with DataLoader workers, for torchrun. `torch.save` writes in place."""

import signal
import sys
import time

import torch
from progress import CHECKPOINT, SAVE_STEPS, STEPS, cut_outputs, declare, finish, is_held, write_outputs

BATCH = 8
SAVED = CHECKPOINT / "model.pt"


def save():
    torch.save({"step": step, "model": model.state_dict(), "optimizer": optimizer.state_dict()}, SAVED)
    declare()


def save_and_exit(*_):
    save()
    sys.exit(1)


if __name__ == "__main__":
    torch.distributed.init_process_group("gloo")
    torch.manual_seed(1)
    features = torch.randn(STEPS * BATCH, 4)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    step = 0
    if SAVED.exists():
        saved = torch.load(SAVED)
        step = saved["step"]
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
    cut_outputs(step)
    signal.signal(signal.SIGTERM, save_and_exit)
    batches = iter(torch.utils.data.DataLoader(features[step * BATCH :], BATCH, num_workers=2))
    # torchrun signals the workers too, and DataLoader's handler would then raise an error during the save.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    for batch in batches:
        while is_held(step):
            time.sleep(0.2)
        optimizer.zero_grad()
        loss = (model(batch) - batch.sum(1, keepdim=True)).square().mean()
        loss.backward()
        optimizer.step()
        write_outputs(step, loss.item())
        step += 1
        if step % SAVE_STEPS == 0:
            save()
    finish(model.module.weight.tolist())
    torch.distributed.destroy_process_group()
