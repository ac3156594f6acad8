# shellcheck shell=bash
# When each suite runs, and its test files below chaos/e2e/tests. Read through lib/schedule.sh.
# A suite may have a line of each kind. It then runs the files of both, or with HOLDFAST_QUICK those of its `ci` line.

ci promises promises/test_promises*.py
ci containers containers/test_{run,sandbox}.py
ci serving serving/test_serving.py
ci failover data/test_failover.py
ci console console/test_console_{amount,journey,server,sign_in,source}.py
ci billing billing/test_billing_*.py
ci clients clients/test_{cloudevents,limits,prometheus,alerts}.py
ci nvml gpus/test_{nvml,cdi}.py
ci python python/test_python.py
ci sweeps sweeps/test_sweeps.py

nightly upgrade compat/test_upgrade*.py
nightly api compat/test_{compat,api}.py
nightly tutorials clients/test_tutorials.py
nightly clients clients/test_openapi.py   # Generating its requests takes five minutes of CPU.
nightly promises promises/test_filling.py # And all seeds.
nightly containers containers/test_{images,docker,storage,confinement,buckets,backups,volumes}.py
nightly console console/test_console{,_arrays,_install}.py
nightly python python/test_{workspaces_python,upload}.py
nightly serving serving/test_services_*.py
nightly sweeps sweeps/test_sweeps_*.py
nightly customers customers/test_*.py
nightly lab lab/test_*.py
nightly slurm slurm/test_*.py
nightly outages billing/test_outages.py
nightly clock billing/test_clock.py
nightly isolation isolation/test_{networks,paths,ray,egress,debian,hosts}.py
nightly replicas data/test_{replicas,disk_pressure,disks}.py
nightly restores data/test_restores.py
nightly writers data/test_writers.py
nightly buckets data/test_{bucket_providers,copies}.py
nightly downloads data/test_{downloads,cold_starts}.py
nightly gpus gpus/test_gpu_*.py
nightly fleet gpus/test_fleet.py
nightly workspaces workspaces/test_workspaces{,_*}.py
nightly parity parity/test_*.py
nightly resilience resilience/test_*.py
nightly pytorch training/test_{pytorch,training_*,saves,all_reduce}.py
nightly recipes training/test_{science,finetune}.py
nightly soak promises/test_soak.py
nightly release release/test_*.py
nightly vm
