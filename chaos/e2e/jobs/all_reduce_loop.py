"""Trains a small model under DDP for ever, and journals each step outside the cluster."""

import itertools
import os
import sys
import time
from pathlib import Path

import torch

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with Path(sys.argv[1], os.environ["RANK"]).open("a", buffering=1) as journal:
    for step in itertools.count():
        optimizer.zero_grad()
        model(torch.rand(8, 64)).square().mean().backward()
        optimizer.step()
        journal.write(f"{step}\n")
        time.sleep(0.1)
