# shellcheck shell=bash
# Debian's Slurm, for harness/slurm.py. Needs the functions of install.sh.

# need_slurm: installs Slurm's libraries, unpacks its programs, and exports their directories as REAL_SLURM_PATH.
# They stay off PATH, where they would shadow Holdfast's commands of the same names.
need_slurm() {
    need_apt slurm-wlm-basic-plugins slurm-wlm-mysql-plugin libhwloc15 liblua5.1-0 libaio1 liburing2 libnuma1
    local daemon before=$PATH
    need_programs munge mariadb-server-core slurmctld slurmd slurmdbd slurm-client
    # As Debian's alternatives would. The daemons read their role from their names, and crash under others.
    for daemon in "$CACHE"/deb-slurm*/usr/sbin/*-wlm; do
        [[ -e ${daemon%-wlm} ]] || ln -s "$daemon" "${daemon%-wlm}"
    done
    export REAL_SLURM_PATH=${PATH#"$before:"} PATH=$before
}

# need_slurm_venv: installs the tools that submit to Slurm, and PyTorch, as the virtual environment `slurm`.
need_slurm_venv() {
    need_venv slurm pytest==9.2.0 submitit==1.5.4 hydra-core==1.3.8 hydra-submitit-launcher==1.2.0 snakemake==9.27.2 \
        snakemake-executor-plugin-slurm==2.8.0 dask-jobqueue==0.9.0 torch==2.16.0 lightning==2.6.6
}
