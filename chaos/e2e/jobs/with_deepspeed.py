"""DeepSpeed ZeRO-2: each rank saves its 6 MiB of the optimizer, and rank 0 the model and `latest`."""

import deepspeed
import pacing
import torch

# Its shared-memory collectives would be compiled on first use, and do not cross nodes.
deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
deepspeed.init_distributed("gloo")
rank = torch.distributed.get_rank()
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(512, 1024), torch.nn.Tanh(), torch.nn.Linear(1024, 512))
batches = torch.randn(pacing.STEPS, torch.distributed.get_world_size(), 8, 512)[:, rank]
zero = {"stage": 2, "reduce_bucket_size": 1 << 20, "allgather_bucket_size": 1 << 20}
config = {"train_micro_batch_size_per_gpu": 8, "zero_optimization": zero}
engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.Adam(model.parameters()), config=config)
engine.load_checkpoint("out")
for step in range(engine.global_steps, pacing.STEPS):
    pacing.begin_step(step)
    engine.backward(torch.nn.functional.mse_loss(engine(batches[step]), batches[step]))
    engine.step()
    if (step + 1) % pacing.SAVE_EVERY == 0:
        engine.save_checkpoint("out")
if rank == 0:
    torch.save(model.state_dict(), "out/final.pt")
torch.distributed.destroy_process_group()
