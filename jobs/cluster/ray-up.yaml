# A cluster of machines with one GPU each, on AWS:
#
#   ray up jobs/cluster/ray-up.yaml
#   ray dashboard jobs/cluster/ray-up.yaml &
#   ray-gossip submit configs/cifar10.yaml swarm.num_peers=4 swarm.gpus_per_peer=1 \
#       swarm.start_s=1200 checkpoint.place=s3://BUCKET/runs/a data.download=true --run-dir /home/ray/runs/a --resume
#   ray down jobs/cluster/ray-up.yaml
#
# Change the image (see Dockerfile), the region, the instance types, the number of workers and their role. Replace AMI by
# a machine image of your region with Docker and NVIDIA's driver 580 or newer, which CUDA 13 needs, such as AWS's current
# Deep Learning Base image. Ray's default has Ubuntu 18.04.
cluster_name: ray-gossip
provider:
  type: aws
  region: us-west-2
  cache_stopped_nodes: false
auth:
  ssh_user: ubuntu
max_workers: 4
idle_timeout_minutes: 10
docker:
  image: REGISTRY/ray-gossip
  container_name: ray_gossip
  run_options:
    - --shm-size=8g # Ray wants 30 % of the memory here; with the default of 64 MB it keeps objects on disk
    - --ulimit nofile=65536:65536 # peers hold connections to many others
head_node_type: head
available_node_types:
  head:
    resources: { CPU: 0 } # runs the driver, but no peers
    node_config:
      InstanceType: m5.large
      ImageId: &image AMI
      BlockDeviceMappings: &disk
        - { DeviceName: /dev/sda1, Ebs: { VolumeSize: 150, VolumeType: gp3 } }
  gpu:
    min_workers: 4
    max_workers: 4
    resources: { CPU: 4, GPU: 1 }
    node_config:
      InstanceType: g5.xlarge
      ImageId: *image
      # Nothing here passes AWS's notice on to Ray, so the peer of a reclaimed instance is lost, and then replaced.
      InstanceMarketOptions: { MarketType: spot }
      # Ray gives only the head a role. For checkpoints in a bucket, the workers need one with write access:
      # IamInstanceProfile: { Arn: "arn:aws:iam::ACCOUNT:instance-profile/NAME" }
      BlockDeviceMappings: *disk
