"""Train a small network to tell whether a point lies in a circle. Each rank has its own data."""

import json
import os
import subprocess
from pathlib import Path

import torch
from torch import distributed, nn

SAVED = Path(os.environ["RAFTOS_CHECKPOINT"], "state.pt")


def sample(count: int) -> tuple[torch.Tensor, torch.Tensor]:
    points = 2 * torch.rand(count, 2) - 1
    return points, (points.norm(dim=1) < 0.8).long()


def train() -> nn.Module:
    model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(2, 32), nn.ReLU(), nn.Linear(32, 2)))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.03)
    # Every rank resumes from the checkpoint of rank 0, so that all are at the same step.
    saved = [torch.load(SAVED) if SAVED.exists() else None]
    distributed.broadcast_object_list(saved)
    first_step = 0
    if saved[0]:
        first_step, weights, moments = saved[0]
        model.load_state_dict(weights)
        optimizer.load_state_dict(moments)
    for step in range(first_step, 200):
        torch.manual_seed(step * distributed.get_world_size() + distributed.get_rank())
        points, labels = sample(256)
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(points), labels).backward()
        optimizer.step()
        if step % 50 == 49 and distributed.get_rank() == 0:
            torch.save((step + 1, model.state_dict(), optimizer.state_dict()), SAVED)
            subprocess.run(["raftos-checkpoint"], check=True)
    return model.module


distributed.init_process_group("gloo")
torch.manual_seed(distributed.get_rank())
torch.set_num_threads(1)
network = train()
if distributed.get_rank() == 0:
    unseen, truth = sample(2000)
    accuracy = (network(unseen).argmax(dim=1) == truth).float().mean().item()
    torch.save(network.state_dict(), Path(os.environ["RAFTOS_OUTPUT"], "model.pt"))
    print(json.dumps({"ranks": distributed.get_world_size(), "accuracy": round(accuracy, 3)}))
distributed.barrier()
distributed.destroy_process_group()
