# A Ray cluster for Trilith on your own machines, started with `ray up` over SSH. Edit the lines marked CHANGE.
#
#   make wheel                                    repeat after every change to Trilith
#   ray get-auth-token --generate                 once; Ray rejects clients without this token
#   ray up cluster/config.local.yaml              run from the root of the repository
#   ray exec cluster/config.local.yaml 'trilith train ~/trilith/jobs/JOB.yaml --cluster auto'
#   ray exec cluster/config.local.yaml 'trilith serve ~/trilith/jobs/JOB.yaml --cluster auto --replace --detach'
#   ray down cluster/config.local.yaml            stops Ray on the head; see the end of this file
#
# A job carries its own Python files, so only the head needs them. Its data, token and TLS files must be on every machine.
#
# Your machine needs ssh, rsync, and the Ray version that the wheel uses (.venv/bin/ray).
# The cluster's machines need an SSH server, rsync, and the same Python version, which must be 3.14.
# They compile no kernels if you build the wheel on their platform and with their Python version.

cluster_name: trilith

provider:
    type: local
    head_ip: 192.0.2.10             # CHANGE: the address of Ray's head node
    worker_ips:                     # CHANGE: the other machines; [] for a one-machine cluster
        - 192.0.2.11
        - 192.0.2.12

auth:
    ssh_user: trilith               # CHANGE: a user that can log in on every machine
    ssh_private_key: ~/.ssh/id_ed25519    # CHANGE; the head gets a copy, to reach the other machines

# rsync copies these paths to every machine. The format is REMOTE: LOCAL.
file_mounts:
    ~/trilith/wheel: dist
    # Pins the libraries: Ray rejects a machine that was set up later with a newer Ray.
    ~/trilith/constraints.txt: constraints.txt
    ~/trilith/jobs: examples        # CHANGE: your folder of job files
    ~/trilith/ray.env: cluster/ray.env  # Ray's timeouts, and Redis for the head
    # ~/trilith/redis.password: ~/trilith/redis.password    # CHANGE: required if ray.env uses Redis
    ~/.ray/auth_token: ~/.ray/auth_token

# Each `ray up` runs these commands on every machine. They are safe to repeat.
setup_commands:
    - test -x ~/trilith/venv/bin/python || python3 -m venv ~/trilith/venv
    # `ray up` never deletes files, so remove all wheels but the one that was copied last.
    - ls -tc ~/trilith/wheel/trilith-*.whl | tail -n +2 | xargs -r -d '\n' rm
    # Install the dependencies, and then reinstall the wheel, because a new build may have the same version.
    # CHANGE: for a store on S3 or for torch models, add "s3fs" or "torch" to the next line.
    - ~/trilith/venv/bin/pip install --quiet -c ~/trilith/constraints.txt ~/trilith/wheel/trilith-*.whl
    - ~/trilith/venv/bin/pip install --quiet --force-reinstall --no-deps ~/trilith/wheel/trilith-*.whl
    - grep -qs trilith/venv ~/.bashrc || echo 'export PATH=~/trilith/venv/bin:$PATH RAY_AUTH_MODE=token' >> ~/.bashrc
    - grep -qs trilith/ray.env ~/.bashrc || echo '. ~/trilith/ray.env' >> ~/.bashrc
    # Ray and the job's shards encrypt their traffic. Each machine issues its certificate before it starts Ray.
    - >-
        grep -qs trilith/tls ~/.bashrc || echo 'export RAY_USE_TLS=1 RAY_TLS_CA_CERT=$HOME/trilith/tls/ca.crt
        RAY_TLS_SERVER_CERT=$HOME/trilith/tls/node.crt RAY_TLS_SERVER_KEY=$HOME/trilith/tls/node.key' >> ~/.bashrc
    - trilith --version

# Declare a machine's custom resources in ~/trilith/resources.json on that machine. For example, to place one shard
# on each of some machines, write {"shard": 1} there, and `cluster: {resources: {shard: {custom: {shard: 1}}}}`
# in the job file. Without resources.json, a machine offers only CPUs and memory.
#
# RAY_AUTH_MODE must be the same on every machine and in the shell where you run `ray`.
# `ray stop` stops all Ray processes on a machine, including those of other clusters. If a machine has several
# networks, add --node-ip-address with the address that the other machines use for it.
head_start_ray_commands:
    - ray stop; python -m trilith.cluster.fleet.ray.node_tls ~/trilith/tls
    # Save the variables of `ray up` for a manual restart. A new namespace hides earlier clusters in Redis.
    - export RAY_external_storage_namespace=trilith-$(date +%s%N);
      export -p | grep -E '^[a-z -]+ RAY_(external_storage|enable_autoscaler|CLOUD_INSTANCE|NODE_TYPE|OVERRIDE)_' > ~/trilith/head.env
    - >-
        ulimit -n 65536; . ~/trilith/ray.env; . ~/trilith/head.env &&
        RAY_AUTH_MODE=token ray start --head --port=6379 --redis-password="${REDIS_PASSWORD:-}"
        --resources="$(cat ~/trilith/resources.json 2>/dev/null || echo '{}')"
        --autoscaling-config=~/ray_bootstrap_config.yaml --disable-usage-stats

worker_start_ray_commands:
    - ray stop; python -m trilith.cluster.fleet.ray.node_tls ~/trilith/tls
    - >-
        ulimit -n 65536; . ~/trilith/ray.env;
        RAY_AUTH_MODE=token ray start --address=$RAY_HEAD_IP:6379
        --resources="$(cat ~/trilith/resources.json 2>/dev/null || echo '{}')" --disable-usage-stats

# `ray down` leaves Ray running on worker_ips. To stop it, run this command for each of those machines:
#   ssh trilith@192.0.2.11 '~/trilith/venv/bin/ray stop'
# The checkpoint store (the job's `store.url`) must be a folder that all machines mount at the same path, or
# a URL such as s3://bucket/prefix. A job rejects a store on one machine's local disk.
