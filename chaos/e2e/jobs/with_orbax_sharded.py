"""JAX with Orbax's asynchronous CheckpointManager, which keeps two steps. Each node has half of every array."""

import os
from pathlib import Path

import jax
import numpy as np
import orbax.checkpoint as ocp
import pacing
from jax.experimental.multihost_utils import process_allgather

address = f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}"
rank = int(os.environ["HOLDFAST_RANK"])
jax.distributed.initialize(address, 2, rank, cluster_detection_method="deactivate", coordinator_bind_address=address)
columns = jax.NamedSharding(jax.sharding.Mesh(jax.devices(), "nodes"), jax.P(None, "nodes"))
random = np.random.default_rng(0)
batches = random.normal(size=(pacing.STEPS, 8, 64))
state = jax.device_put({"weights": random.random((64, 64), "f"), "momentum": np.zeros((64, 64), "f")}, columns)
gradient = jax.jit(jax.grad(lambda weights, batch: ((batch @ weights - batch) ** 2).mean()), out_shardings=columns)

# Without a shared file system, every host must create and finalize its own directory.
local = ocp.options.MultiprocessingOptions(primary_host=None)
ocp.type_handlers.register_type_handler(jax.Array, ocp.type_handlers.ArrayHandler(primary_host=None), override=True)
options = ocp.CheckpointManagerOptions(max_to_keep=2, multiprocessing_options=local)
handler = ocp.PyTreeCheckpointHandler(use_ocdbt=False, multiprocessing_options=local)
with ocp.CheckpointManager(Path("out").absolute(), options=options, item_handlers=handler) as manager:
    if first := manager.latest_step() or 0:
        shardings = ocp.checkpoint_utils.construct_restore_args(state)
        state = manager.restore(first, args=ocp.args.PyTreeRestore(state, restore_args=shardings))
    for step in range(first, pacing.STEPS):
        pacing.begin_step(step)
        momentum = 0.9 * state["momentum"] + gradient(state["weights"], batches[step])
        state = {"weights": state["weights"] - 0.1 * momentum, "momentum": momentum}
        if (step + 1) % pacing.SAVE_EVERY == 0:
            manager.save(step + 1, args=ocp.args.PyTreeSave(state))
final = process_allgather(state, tiled=True)
if rank == 0:
    np.savez("out/final.npz", **final)
