"""Starts two Dask workers as Slurm jobs, and prints a sum that they computed and their number of jobs as JSON."""

import json
import os

from dask_jobqueue import SLURMCluster
from distributed import Client

with (
    SLURMCluster(
        queue="h100",
        cores=1,
        memory="2GB",
        walltime="00:10:00",
        job_extra_directives=["--gres=gpu:1"],
        log_directory="logs",
        scheduler_options={"host": "127.0.0.1", "dashboard_address": "127.0.0.1:0"},
        worker_extra_args=["--host=127.0.0.1", "--no-dashboard", "--dashboard-address=127.0.0.1:0"],
    ) as cluster,
    Client(cluster) as client,
):
    cluster.scale(jobs=2)
    client.wait_for_workers(2)
    jobs = set(client.run(lambda: os.environ["SLURM_JOB_ID"]).values())
    print(json.dumps([sum(client.gather(client.map(lambda x: x * x, range(10)))), len(jobs)]))
