# An autoscaling Ray cluster for Trilith on AWS. Edit the lines marked CHANGE.
#
#   make wheel                              repeat after every change to Trilith; see ImageId for the Python to use
#   pip install boto3                       in the environment where you run `ray up`
#   ray get-auth-token --generate           once; Ray rejects clients without this token
#   aws iam create-service-linked-role --aws-service-name spot.amazonaws.com
#                                           once per account, for spot machines; it fails if the role exists
#   ray up cluster/config.yaml              run from the root of the repository
#   ray exec cluster/config.yaml 'trilith serve ~/trilith/jobs/JOB.yaml --cluster auto --replace --detach'
#   ray exec cluster/config.yaml 'ps-admin status -t JOB --cluster auto'
#   ray down cluster/config.yaml            terminates all machines; the checkpoint store remains
#
# `trilith serve` starts the job or replaces it, and returns once it serves. A job carries its own Python files, so only
# the head needs them. To deploy an edit, copy it with `ray rsync-up cluster/config.yaml`, and repeat that command.
#
# First create a security group and two instance profiles (docs/guides/cluster.md#permissions-on-aws). Only the head's
# profile may start machines.
#
# Ray starts the machines that a job's `cluster` section requires. They share no disk, so the store must be a
# bucket, and the source a bucket, Kafka, or files in file_mounts. To try a job of the examples folder:
#
#   ray exec cluster/config.yaml 'trilith train ~/trilith/jobs/synthetic-cluster.yaml --cluster auto --store s3://BUCKET/synthetic'
#
# These settings of JOB.yaml hold 970 million embeddings of the default FM (see docs/guides/sizing.md):
#
#   serve: {parts: 6, listen: "0.0.0.0:8500", tokens: [{file: predict.token}]}    # CHANGE: put this file beside JOB.yaml
#   store: {url: "s3://BUCKET/JOB"}                                 # CHANGE: a bucket that both profiles can use
#   cluster:
#     shards: 4
#     standbys: 1
#     workers: 4
#     replicas: 2
#     standby_apart: required
#     replicas_apart: required                                      # Ray starts no machine for a mere preference
#     start_timeout: 10m                                            # new machines take minutes to start
#     resources:
#       shard: {num_cpus: 4, memory: 32GiB, custom: {shard: 1}}       # on nodes of type shard
#       worker: {num_cpus: 4, custom: {compute: 1}}                  # on nodes of type compute
#       replica: {num_cpus: 2, memory: 32GiB, custom: {compute: 1}}

cluster_name: trilith

provider:
    type: aws
    region: eu-west-1                          # CHANGE
    availability_zone: eu-west-1a              # use one zone, because traffic between zones is slower and costs money
    cache_stopped_nodes: false                 # terminate machines instead of stopping them

auth:
    ssh_user: ubuntu
    # Ray creates its own key pair. To use yours, set ssh_private_key here and KeyName in every node_config.

# The maximum total number of nodes, excluding the head.
max_workers: 25                                # CHANGE
idle_timeout_minutes: 10                       # terminate a machine that has been idle this long
upscaling_speed: 4.0                           # a job requests all its machines at once

# Ray derives CPUs and memory from InstanceType. `resources` adds to these values or overrides them.
available_node_types:
    # The head runs the coordinator and Ray's own services. It must not be a spot instance.
    head:
        resources: {"CPU": 2, "head": 1}       # leave two of the four cores to Ray
        labels: {"trilith.role": "head"}
        node_config: &machine
            InstanceType: m7i.xlarge
            # Ubuntu 26.04, with Python 3.14. Use the same image everywhere, because a job rejects nodes
            # with a different Python or Trilith version. The nodes compile no kernels if you build the wheel
            # on x86-64 Linux with their Python: make wheel
            ImageId: resolve:ssm:/aws/service/canonical/ubuntu/server/26.04/stable/current/amd64/hvm/ebs-gp3/ami-id
            BlockDeviceMappings:
                - DeviceName: /dev/sda1
                  Ebs: {VolumeSize: 80, VolumeType: gp3}
            # CHANGE: a group that admits its own members, SSH from your network, and your clients to the job's ports.
            # Without this key, Ray creates a group that allows SSH from anywhere.
            SecurityGroupIds: [sg-CHANGE]
            # CHANGE: a profile that can use the bucket of the job's store, and start the other machines.
            IamInstanceProfile: {Name: trilith-head}

    # High-memory nodes for embeddings. Each hosts one shard or standby, so a node failure loses only one of them.
    shard:
        min_workers: 0
        max_workers: 9                         # CHANGE: shards × (1 + standbys), plus one spare
        resources: {"shard": 1}
        labels: {"trilith.role": "shard"}
        node_config:
            <<: *machine
            # CHANGE: a profile that can use only the bucket. Without this key, the node would get the head's.
            IamInstanceProfile: &node_profile {Name: trilith-node}
            # CHANGE: this type has 64 GiB, of which Ray offers 70%. A shard needs 1.3 times its rows, plus 1.5 GiB.
            InstanceType: r7i.2xlarge

    # Compute nodes for workers and replicas. The job recovers from their loss quickly, so spot instances are fine.
    # It leaves one in advance only if your termination handler runs `ray drain-node` (docs/concepts/failures.md#draining-machines).
    # For workers with `num_gpus: 1`, add a node type with GPUs and an image that has NVIDIA's driver, and install the
    # `torch` extra on every machine (docs/guides/pytorch.md#train-on-gpus).
    compute:
        min_workers: 0
        max_workers: 16                        # CHANGE
        resources: {"compute": 4}              # the number of job processes that fit on 16 cores
        labels: {"trilith.role": "compute"}
        node_config:
            <<: *machine
            IamInstanceProfile: *node_profile
            InstanceType: m7i.4xlarge          # CHANGE: a replica needs up to twice its rows
            InstanceMarketOptions: {MarketType: spot}

head_node_type: head

# rsync copies these paths to the head, and from there to every other machine. The format is REMOTE: LOCAL.
file_mounts:
    ~/trilith/wheel: dist
    # Pins the libraries: Ray rejects a machine that was set up later with a newer Ray.
    ~/trilith/constraints.txt: constraints.txt
    ~/trilith/jobs: examples                   # CHANGE: your job files, with their token and data files
    ~/trilith/ray.env: cluster/ray.env         # Ray's timeouts, and Redis for the head
    # ~/trilith/redis.password: ~/trilith/redis.password    # CHANGE: required if ray.env uses Redis
    ~/.ray/auth_token: ~/.ray/auth_token

# A new machine runs automatic updates for about a minute, which lock apt. `apt-get install` can wait for its lock,
# but `apt-get update` cannot, so it is retried for five minutes.
initialization_commands:
    - >-
        deadline=$((SECONDS + 300));
        until sudo DEBIAN_FRONTEND=noninteractive apt-get -qq update; do
        test $SECONDS -lt $deadline || exit 1; sleep 2; done
    - sudo DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Lock::Timeout=300 install -y python3-venv rsync

# These commands run on every machine. For faster starts, bake them into your own image.
setup_commands:
    - test -x ~/trilith/venv/bin/python || python3 -m venv ~/trilith/venv
    # `ray up` never deletes files, so remove all wheels but the one that was copied last.
    - ls -tc ~/trilith/wheel/trilith-*.whl | tail -n +2 | xargs -r -d '\n' rm
    # Install the dependencies, and then reinstall the wheel, because a new build may have the same version.
    - ~/trilith/venv/bin/pip install --quiet -c ~/trilith/constraints.txt ~/trilith/wheel/trilith-*.whl s3fs
    - ~/trilith/venv/bin/pip install --quiet --force-reinstall --no-deps ~/trilith/wheel/trilith-*.whl
    - grep -qs trilith/venv ~/.bashrc || echo 'export PATH=~/trilith/venv/bin:$PATH RAY_AUTH_MODE=token' >> ~/.bashrc
    - grep -qs trilith/ray.env ~/.bashrc || echo '. ~/trilith/ray.env' >> ~/.bashrc
    # Ray and the job's shards encrypt their traffic. Each machine issues its certificate before it starts Ray.
    - >-
        grep -qs trilith/tls ~/.bashrc || echo 'export RAY_USE_TLS=1 RAY_TLS_CA_CERT=$HOME/trilith/tls/ca.crt
        RAY_TLS_SERVER_CERT=$HOME/trilith/tls/node.crt RAY_TLS_SERVER_KEY=$HOME/trilith/tls/node.key' >> ~/.bashrc
    - trilith --version

# The autoscaler runs on the head.
head_setup_commands:
    - ~/trilith/venv/bin/pip install --quiet -c ~/trilith/constraints.txt boto3

# RAY_AUTH_MODE must be the same on every machine and in the shell where you run `ray`.
head_start_ray_commands:
    - ray stop; python -m trilith.cluster.fleet.ray.node_tls ~/trilith/tls
    # Save the variables of `ray up` for a manual restart. A new namespace hides earlier clusters in Redis.
    - export RAY_external_storage_namespace=trilith-$(date +%s%N);
      export -p | grep -E '^[a-z -]+ RAY_(external_storage|enable_autoscaler|CLOUD_INSTANCE|NODE_TYPE|OVERRIDE)_' > ~/trilith/head.env
    - >-
        ulimit -n 65536; . ~/trilith/ray.env; . ~/trilith/head.env &&
        RAY_AUTH_MODE=token ray start --head --port=6379 --redis-password="${REDIS_PASSWORD:-}"
        --autoscaling-config=~/ray_bootstrap_config.yaml --disable-usage-stats

worker_start_ray_commands:
    - ray stop; python -m trilith.cluster.fleet.ray.node_tls ~/trilith/tls
    - >-
        ulimit -n 65536; . ~/trilith/ray.env;
        RAY_AUTH_MODE=token ray start --address=$RAY_HEAD_IP:6379 --disable-usage-stats
