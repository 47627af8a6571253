# Trilith on AWS, growing and shrinking with the job. Edit what is marked CHANGE.
#
#   make wheel                              once, and after every change of the code
#   pip install boto3                       beside ray, where you run `ray up`
#   ray get-auth-token --generate           once: who does not know this token is refused
#   ray up cluster/config.yaml              from the root of the checkout: paths are relative
#   ray exec cluster/config.yaml 'trilith train ~/trilith/jobs/JOB.yaml --cluster auto'
#   ray down cluster/config.yaml            ends every machine; what the store holds stays
#
# A job asks for machines by what its `cluster:` section says its processes need, and Ray starts those:
#
#   cluster:
#     shards: 4
#     standbys: 1
#     workers: 4
#     replicas: 2
#     standby_apart: required
#     resources:
#       shard: {num_cpus: 4, memory: 80GiB, custom: {shard: 1}}      # on nodes of type shard
#       worker: {num_cpus: 4, custom: {compute: 1}}                 # on nodes of type compute
#       replica: {num_cpus: 2, memory: 16GiB, custom: {compute: 1}}

cluster_name: trilith

provider:
    type: aws
    region: eu-west-1                          # CHANGE
    availability_zone: eu-west-1a              # one: traffic between zones is slow and paid for
    cache_stopped_nodes: false                 # end machines instead of stopping them

auth:
    ssh_user: ubuntu
    # Ray makes a key pair of its own. For yours: ssh_private_key here, KeyName in every node_config.

# The head and all node types below may not come to more than this, the head left out.
max_workers: 24                                # CHANGE
idle_timeout_minutes: 10                       # a machine without work for so long is given back
upscaling_speed: 4.0                           # a job asks for all its machines at once

# resources: cores and memory are known from InstanceType; what is listed comes besides, or instead.
available_node_types:
    # The coordinator, and Ray's own services. It must not be a spot instance.
    head:
        resources: {"CPU": 2, "head": 1}       # two of its four cores are Ray's own
        labels: {"trilith.role": "head"}
        node_config: &machine
            InstanceType: m7i.xlarge
            # Ubuntu 24.04, whose Python is 3.12. The same image everywhere: nodes with another Python
            # or another wheel are refused when a job starts.
            ImageId: resolve:ssm:/aws/service/canonical/ubuntu/server/24.04/stable/current/amd64/hvm/ebs-gp3/ami-id
            BlockDeviceMappings:
                - DeviceName: /dev/sda1
                  Ebs: {VolumeSize: 80, VolumeType: gp3}
            # CHANGE: a profile that may read and write the bucket of the job's store. The head's profile
            # and the user of `ray up` start machines, so they also need EC2, iam:GetInstanceProfile and
            # iam:PassRole for this profile, and ssm:GetParameters for the ImageId above.
            IamInstanceProfile: {Name: trilith-node}

    # Memory: rows live here. One shard (or standby) a machine, so that one machine that dies takes one.
    shard:
        min_workers: 0
        max_workers: 8                         # CHANGE: shards × (1 + standbys), and one to spare
        resources: {"shard": 1}
        labels: {"trilith.role": "shard"}
        node_config:
            <<: *machine
            # CHANGE: 128 GiB, of which Ray offers 70 %. A shard needs its rows × bytes a row × 1.3.
            InstanceType: r7i.4xlarge

    # Cores: workers that train, replicas that answer. Losing one costs a second, so spot will do.
    compute:
        min_workers: 0
        max_workers: 16                        # CHANGE
        resources: {"compute": 4}              # as many processes of a job as fit its 16 cores
        labels: {"trilith.role": "compute"}
        node_config:
            <<: *machine
            InstanceType: c7i.4xlarge          # CHANGE
            InstanceMarketOptions: {MarketType: spot}

head_node_type: head

# Copied by rsync to the head, and from there to every other machine. REMOTE: LOCAL.
file_mounts:
    ~/trilith/wheel: dist
    # Pins the libraries: Ray rejects a machine that was set up later with a newer Ray.
    ~/trilith/constraints.txt: constraints.txt
    ~/trilith/jobs: examples                   # CHANGE: your folder of job files
    ~/trilith/ray.env: cluster/ray.env         # Ray's timeouts, and Redis for the head
    ~/.ray/auth_token: ~/.ray/auth_token

# A new machine goes on installing things by itself for a minute; apt-get waits for it.
initialization_commands:
    - sudo DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Lock::Timeout=300 update
    - sudo DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Lock::Timeout=300 install -y python3-venv rsync

# Run on every machine. To make new machines ready in seconds, bake these into an image of your own.
setup_commands:
    - test -x ~/trilith/venv/bin/python || python3 -m venv ~/trilith/venv
    # `ray up` never deletes files, so remove all wheels but the one that was copied last.
    - ls -tc ~/trilith/wheel/trilith-*.whl | tail -n +2 | xargs -r -d '\n' rm
    # The libraries first, then the wheel once more: a new build may bear the same version.
    - ~/trilith/venv/bin/pip install --quiet -c ~/trilith/constraints.txt ~/trilith/wheel/trilith-*.whl s3fs
    - ~/trilith/venv/bin/pip install --quiet --force-reinstall --no-deps ~/trilith/wheel/trilith-*.whl
    - grep -qs trilith/venv ~/.bashrc || echo 'export PATH=~/trilith/venv/bin:$PATH RAY_AUTH_MODE=token' >> ~/.bashrc
    - grep -qs trilith/ray.env ~/.bashrc || echo '. ~/trilith/ray.env' >> ~/.bashrc
    - trilith --version

# The autoscaler runs on the head.
head_setup_commands:
    - ~/trilith/venv/bin/pip install --quiet -c ~/trilith/constraints.txt boto3

# RAY_AUTH_MODE must be the same on every machine and in the shell that you call `ray` from. The
# security group that Ray makes lets SSH in from anywhere, and everything between the machines: to have
# clients reach the replicas, let the port of the job's serve.listen in from where they are.
head_start_ray_commands:
    - ray stop
    - >-
        ulimit -n 65536; . ~/trilith/ray.env;
        RAY_AUTH_MODE=token ray start --head --port=6379 --redis-password="${REDIS_PASSWORD:-}"
        --autoscaling-config=~/ray_bootstrap_config.yaml --disable-usage-stats

worker_start_ray_commands:
    - ray stop
    - >-
        ulimit -n 65536; . ~/trilith/ray.env;
        RAY_AUTH_MODE=token ray start --address=$RAY_HEAD_IP:6379 --disable-usage-stats
