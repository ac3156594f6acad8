"""JAX with Orbax's asynchronous CheckpointManager, which keeps two steps."""

from pathlib import Path

import jax
import numpy as np
import orbax.checkpoint as ocp
import pacing

random = np.random.default_rng(0)
batches = random.normal(size=(pacing.STEPS, 8, 64))
state = {"weights": jax.numpy.asarray(random.normal(size=(64, 64))), "momentum": jax.numpy.zeros((64, 64))}
gradient = jax.jit(jax.grad(lambda weights, batch: ((batch @ weights - batch) ** 2).mean()))
with ocp.CheckpointManager(Path("out").absolute(), options=ocp.CheckpointManagerOptions(max_to_keep=2)) as manager:
    if first := manager.latest_step() or 0:
        state = manager.restore(first, args=ocp.args.StandardRestore(state))
    for step in range(first, pacing.STEPS):
        pacing.begin_step(step)
        momentum = 0.9 * state["momentum"] + gradient(state["weights"], batches[step])
        state = {"weights": state["weights"] - 0.1 * momentum, "momentum": momentum}
        if (step + 1) % pacing.SAVE_EVERY == 0:
            manager.save(step + 1, args=ocp.args.StandardSave(state))
np.savez("out/final.npz", **state)
