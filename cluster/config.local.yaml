# Trilith on machines you already have: `ray up` over SSH. Edit what is marked CHANGE.
#
#   make wheel                                    once, and after every change of the code
#   ray get-auth-token --generate                 once: who does not know this token is refused
#   ray up cluster/config.local.yaml              from the root of the checkout: paths are relative
#   ray exec cluster/config.local.yaml 'trilith train ~/trilith/jobs/JOB.yaml --cluster auto'
#   ray down cluster/config.local.yaml            stops Ray on the head; see the end of this file
#
# The machine you run this on needs ssh and rsync, and `ray` of the same version as the wheel's
# (.venv/bin/ray). The others need an SSH server, rsync, and the same Python, 3.11 or newer.

cluster_name: trilith

provider:
    type: local
    head_ip: 192.0.2.10             # CHANGE: the machine that the others find Ray at
    worker_ips:                     # CHANGE: all others; [] for a cluster of one machine
        - 192.0.2.11
        - 192.0.2.12

auth:
    ssh_user: trilith               # CHANGE: who may log in on all of them
    ssh_private_key: ~/.ssh/id_ed25519    # CHANGE; the head uses a copy of it to reach the others

# Copied by rsync to every machine. REMOTE: LOCAL.
file_mounts:
    ~/trilith/wheel: dist
    # Pins the libraries: Ray rejects a machine that was set up later with a newer Ray.
    ~/trilith/constraints.txt: constraints.txt
    ~/trilith/jobs: examples        # CHANGE: your folder of job files
    ~/trilith/ray.env: cluster/ray.env  # Ray's timeouts, and Redis for the head
    ~/.ray/auth_token: ~/.ray/auth_token

# Run on every machine, at each `ray up`: each does nothing where it has been done.
setup_commands:
    - test -x ~/trilith/venv/bin/python || python3 -m venv ~/trilith/venv
    # `ray up` never deletes files, so remove all wheels but the one that was copied last.
    - ls -tc ~/trilith/wheel/trilith-*.whl | tail -n +2 | xargs -r -d '\n' rm
    # The libraries first, then the wheel once more: a new build may bear the same version.
    # CHANGE: for a store on S3 or for torch models, add "s3fs" or "torch" to the next line.
    - ~/trilith/venv/bin/pip install --quiet -c ~/trilith/constraints.txt ~/trilith/wheel/trilith-*.whl
    - ~/trilith/venv/bin/pip install --quiet --force-reinstall --no-deps ~/trilith/wheel/trilith-*.whl
    - grep -qs trilith/venv ~/.bashrc || echo 'export PATH=~/trilith/venv/bin:$PATH RAY_AUTH_MODE=token' >> ~/.bashrc
    - grep -qs trilith/ray.env ~/.bashrc || echo '. ~/trilith/ray.env' >> ~/.bashrc
    - trilith --version

# What a machine offers besides cores and memory is said on that machine, in ~/trilith/resources.json:
# {"shard": 1} there and `cluster: {resources: {shard: {custom: {shard: 1}}}}` in the job file keep one
# shard to each of those machines. Without the file it offers cores and memory.
#
# RAY_AUTH_MODE must be the same on every machine and in the shell that you call `ray` from.
# `ray stop` ends all of Ray on a machine, also what was not begun from here. On machines with several
# networks, add --node-ip-address with the address that the others know them by.
head_start_ray_commands:
    - ray stop
    - >-
        ulimit -n 65536; . ~/trilith/ray.env;
        RAY_AUTH_MODE=token ray start --head --port=6379 --redis-password="${REDIS_PASSWORD:-}"
        --resources="$(cat ~/trilith/resources.json 2>/dev/null || echo '{}')"
        --autoscaling-config=~/ray_bootstrap_config.yaml --disable-usage-stats

worker_start_ray_commands:
    - ray stop
    - >-
        ulimit -n 65536; . ~/trilith/ray.env;
        RAY_AUTH_MODE=token ray start --address=$RAY_HEAD_IP:6379
        --resources="$(cat ~/trilith/resources.json 2>/dev/null || echo '{}')" --disable-usage-stats

# `ray down` leaves Ray running on worker_ips. To stop it there, for each of them:
#   ssh trilith@192.0.2.11 '~/trilith/venv/bin/ray stop'
# The block store (`store.url` of the job) must be a folder that all of them mount at the same path, or
# an address such as s3://bucket/prefix: a store on one machine's own disk is refused.
